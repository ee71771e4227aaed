//! Replays recordings of random schedules: a new replica with the same inputs must return the same
//! effects.
//!
//! The tests named `canary` check that the replay detects altered inputs and outputs, other random
//! numbers, missing records and truncated files.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use pgraft_replay::{
    RecordContent, RecordError, Recorder, Records, ReplayError, ReplayErrorKind, Report, replay,
};
use pgraft_replica::{Index, Input, MessageKind};

use crate::random_numbers;
use crate::schedules::recordings;

/// Number of schedules of each kind: with fixed members, and with changing members.
const SCHEDULES: u64 = 12;
const FIRST_SEED_WITH_CONF: u64 = 10_001;
/// The seed of the schedule used by the `canary` tests.
const CANARY_SEED: u64 = 3;
/// The beginning of the message about a difference.
const DIFFERENCE_PREFIX: &str = "replay differs from the recording at record";

fn bodies(recording: &[u8]) -> Vec<RecordContent> {
    let mut records = Records::open(recording).unwrap();
    let mut bodies = Vec::new();
    while let Some(record) = records.read_next().unwrap() {
        assert_eq!(record.number, bodies.len() as u64);
        bodies.push(record.content);
    }
    bodies
}

/// Writes a recording with correct record numbers and checksums.
fn encode_recording(bodies: &[RecordContent]) -> Vec<u8> {
    let mut recorder = Recorder::new();
    bodies.iter().for_each(|body| recorder.append_record(body));
    recorder.take()
}

/// The longest recording of the schedule.
fn longest() -> Vec<u8> {
    let all = recordings(CANARY_SEED, false);
    all.into_values().max_by_key(Vec::len).unwrap()
}

fn difference(recording: &[u8]) -> Option<String> {
    match replay(recording) {
        Ok(_) => None,
        Err(ReplayError { why: ReplayErrorKind::Different(difference), .. }) => {
            Some(difference.to_string())
        }
        Err(ReplayError { why: ReplayErrorKind::Damaged(damage), .. }) => panic!("{damage}"),
    }
}

#[test]
fn random_schedules_replay_alike() {
    let mut total = Report::default();
    let seeds = (1..=SCHEDULES).map(|seed| (seed, false));
    let seeds = seeds.chain((0..SCHEDULES).map(|seed| (FIRST_SEED_WITH_CONF + seed, true)));
    for (seed, with_conf) in seeds {
        println!("reproduce: the schedule of seed {seed}");
        for (node, recording) in recordings(seed, with_conf) {
            let report = replay(&recording[..]);
            let report = report.unwrap_or_else(|stopped| panic!("node {node}: {stopped}"));
            assert_eq!(report.bytes, recording.len() as u64);
            total.runs += report.runs;
            total.ended += report.ended;
            total.steps += report.steps;
            total.bytes += report.bytes;
        }
    }
    println!("{total}");
    assert!(total.runs > 2 * total.ended, "hardly any node was killed: {total}");
    assert!(total.steps > 10_000, "hardly any steps: {total}");
}

#[test]
fn decoding_and_encoding_gives_the_same_recording() {
    let recording = longest();
    assert!(encode_recording(&bodies(&recording)) == recording);
}

/// Alters inputs and keeps all checksums correct. The replay must detect each change by the
/// outputs.
#[test]
fn canary_altered_inputs_are_noticed() {
    let bodies = bodies(&longest());
    let mut rng = random_numbers(CANARY_SEED);
    let (mut proposals, mut messages, mut writes) = (0, 0, 0);
    for _ in 0..400 {
        let at = rng.index(bodies.len());
        let mut altered = bodies.clone();
        let RecordContent::Step(step) = &mut altered[at] else { continue };
        let does_something = step.effects.iter().any(|byte| *byte != 0);
        match &mut step.input {
            // Refusals contain the ticket, and log entries contain the command.
            Input::Propose(proposed) => {
                proposed[0].ticket.0 ^= 1;
                proposed[0].command = Bytes::from_static(b"something else");
                proposals += 1;
            }
            // Changed entries could be ignored if the log already has them; a changed term always
            // has an effect.
            Input::Received(message) if message.kind == MessageKind::Append => {
                message.term.0 += 1000;
                messages += 1;
            }
            Input::Persisted { number } if does_something => {
                *number = 0;
                writes += 1;
            }
            _ => continue,
        }
        let error_text = difference(&encode_recording(&altered));
        let error_text = error_text.unwrap_or_else(|| panic!("not noticed: {:?}", bodies[at]));
        assert!(
            error_text.starts_with(&format!("{DIFFERENCE_PREFIX} {at}, "))
                || error_text.contains("run")
        );
    }
    println!("{proposals} proposals, {messages} messages, {writes} writes");
    assert!(proposals > 0 && messages > 0 && writes > 0);
}

#[test]
fn canary_an_altered_output_is_noticed() {
    let bodies = bodies(&longest());
    let mut rng = random_numbers(CANARY_SEED);
    for _ in 0..100 {
        let at = rng.index(bodies.len());
        let mut altered = bodies.clone();
        let RecordContent::Step(step) = &mut altered[at] else { continue };
        let mut effects = step.effects.to_vec();
        let byte = rng.index(effects.len());
        effects[byte] ^= 1;
        step.effects = Bytes::from(effects);
        let error_text = difference(&encode_recording(&altered)).expect("noticed");
        assert!(
            error_text.starts_with(&format!("{DIFFERENCE_PREFIX} {at}, offset ")),
            "{error_text}"
        );
    }
}

/// A different seed simulates a replica that uses random numbers of the system.
#[test]
fn canary_other_random_numbers_are_noticed() {
    let mut bodies = bodies(&longest());
    for body in &mut bodies {
        if let RecordContent::Start(start) = body {
            start.config.seed ^= 1;
        }
    }
    let error_text = difference(&encode_recording(&bodies)).expect("noticed");
    println!("{error_text}");
    assert!(error_text.contains(", step ") && error_text.contains("\n+ "), "{error_text}");
}

/// Removes an input from the recording, as if something other than the inputs had changed the
/// replica.
#[test]
fn canary_a_hidden_input_is_noticed() {
    let mut bodies = bodies(&longest());
    let at = bodies.iter().position(|body| {
        matches!(body, RecordContent::Step(step)
            if matches!(step.input, Input::Received(ref message) if !message.entries.is_empty())
                && step.effects.iter().any(|byte| *byte != 0))
    });
    bodies.remove(at.expect("entries were received"));
    assert!(difference(&encode_recording(&bodies)).is_some());
}

/// The recording contains the input that caused a panic, and the replay executes it again.
#[test]
fn a_step_that_never_ended_is_tried() {
    let mut bodies = bodies(&longest());
    bodies.truncate(30);
    bodies.push(RecordContent::Unfinished(Box::new(Input::Applied { index: Index(1 << 40) })));
    bodies.push(RecordContent::End("the node's thread panicked".to_owned()));
    let report = replay(&encode_recording(&bodies)[..]).unwrap();
    let starts =
        bodies.iter().filter(|body| matches!(body, RecordContent::Start(_))).count() as u64;
    assert_eq!((report.runs, report.unfinished, report.ended), (starts, 1, 1));
    assert_eq!(report.steps, 30 - starts);

    let mut recorder = Recorder::new();
    recorder.append_record(&bodies[0]);
    recorder.stepping(&Input::TimeJumped);
    recorder.ended("the node's thread panicked");
    let report = replay(&recorder.take()[..]).unwrap();
    assert_eq!((report.unfinished, report.ended, report.steps), (1, 1, 0));
}

fn damage(recording: &[u8]) -> RecordError {
    match replay(recording).unwrap_err().why {
        ReplayErrorKind::Damaged(damage) => damage,
        ReplayErrorKind::Different(difference) => panic!("{difference}"),
    }
}

/// The offset of each record.
fn offsets(recording: &[u8]) -> Vec<usize> {
    let mut records = Records::open(recording).unwrap();
    let mut offsets = Vec::new();
    while let Some(record) = records.read_next().unwrap() {
        offsets.push(usize::try_from(record.offset).unwrap());
    }
    offsets
}

#[test]
fn canary_a_missing_record_is_noticed() {
    let recording = longest();
    let offsets = offsets(&recording);
    for at in [1, offsets.len() / 2, offsets.len() - 2] {
        let without = [&recording[..offsets[at]], &recording[offsets[at + 1]..]].concat();
        let found = damage(&without);
        let expected = (at as u64, offsets[at] as u64, at as u64 + 1);
        let RecordError::Order { record, offset, found } = found else { panic!("{found}") };
        assert_eq!((record, offset, found), expected);
    }
}

#[test]
fn canary_a_cut_file_is_noticed_wherever_it_is_cut() {
    let recording = longest();
    let offsets = offsets(&recording);
    // A file that ends between two records is valid: the node may have been killed there. If it
    // ends within a record, the error must contain the position.
    for end in offsets[20]..offsets[22] {
        let inside = end != offsets[20] && end != offsets[21];
        match replay(&recording[..end]) {
            Ok(report) => assert!(!inside && report.ended == 0, "cut at {end}"),
            Err(ReplayError { why: ReplayErrorKind::Damaged(error), before }) => {
                let RecordError::Cut { record, offset, .. } = error else { panic!("{error}") };
                let place = if end < offsets[21] { 20 } else { 21 };
                assert!(inside && (record, offset) == (place, offsets[place as usize] as u64));
                assert_eq!(before.steps + before.runs, place);
            }
            Err(other) => panic!("cut at {end}: {other}"),
        }
    }
    for end in 0..16 {
        assert!(replay(&recording[..end]).is_err(), "cut at {end}");
    }
}

#[test]
fn canary_a_changed_byte_is_noticed_wherever_it_is() {
    let recording = longest();
    let offsets = offsets(&recording);
    let mut rng = random_numbers(CANARY_SEED);
    for _ in 0..300 {
        let mut altered = recording.clone();
        let at = rng.index(offsets[200]);
        altered[at] ^= 1 << rng.index(8);
        let found = damage(&altered);
        assert!(
            matches!(found, RecordError::Checksum { .. } | RecordError::NotARecording),
            "byte {at}: {found}"
        );
    }
}

/// Invalid record bodies must cause an error, not a panic.
#[test]
fn nonsense_is_refused() {
    let recording = longest();
    let mut rng = random_numbers(CANARY_SEED);
    for _ in 0..2000 {
        let length = rng.index(200);
        let body: Vec<u8> = (0..length).map(|_| rng.number() as u8).collect();
        let kind = 1 + rng.index(5) as u8;
        let mut file = recording[..16].to_vec();
        let mut frame = u32::try_from(length).unwrap().to_le_bytes().to_vec();
        frame.extend_from_slice(&0_u64.to_le_bytes());
        frame.push(kind);
        frame.extend_from_slice(&crc32c::crc32c(&frame).to_le_bytes());
        frame.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
        file.extend(frame);
        file.extend(body);
        assert!(matches!(damage(&file), RecordError::Malformed { .. }));
    }
}
