//! Requests and responses as bytes.

use pgraft_client_types::{KeptEvent, Rejection};

use super::{Answer, Failure, FailureKind, FrameError, Op, Reader, Request, Response, Writer};

/// The position of a kind is its number in a frame.
const KINDS: [FailureKind; 10] = [
    FailureKind::NotReady,
    FailureKind::NoLeader,
    FailureKind::NoQuorum,
    FailureKind::Unknown,
    FailureKind::TooLarge,
    FailureKind::BadRequest,
    FailureKind::Stopping,
    FailureKind::Internal,
    FailureKind::Busy,
    FailureKind::TimedOut,
];

impl Request {
    /// Encodes the request as a frame, including the length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::frame();
        out.u64(self.id);
        out.u32(self.deadline_ms);
        out.bytes(self.principal.as_bytes());
        write_op(&mut out, &self.op);
        out.finish()
    }

    /// Decodes the body of a frame, without the length.
    ///
    /// # Errors
    /// When it is malformed.
    pub fn decode(body: &[u8]) -> Result<Request, FrameError> {
        let mut body = Reader(body);
        let (id, deadline_ms, principal) = (body.u64()?, body.u32()?, body.string()?);
        let op = match body.u8()? {
            0 => Op::Command { machine: body.string()?, payload: body.bytes()?.to_vec() },
            1 => Op::Query {
                stale: body.u8()? != 0,
                machine: body.string()?,
                payload: body.bytes()?.to_vec(),
            },
            2 => Op::Status,
            3 => Op::Transfer { to: body.u64()? },
            4 => Op::Change {
                change: body.bytes()?.to_vec(),
                dry_run: body.u8()? != 0,
                force: body.u8()? != 0,
            },
            5 => Op::Machines { stale: body.u8()? != 0 },
            6 => Op::Events { machine: body.string()?, since: body.u64()?, limit: body.u32()? },
            7 => Op::LeaderStatus,
            8 => Op::Log { from: body.u64()?, limit: body.u32()? },
            9 => Op::Wait { above: body.u64()? },
            10 => Op::Snapshot { stale: body.u8()? != 0 },
            11 => Op::Evaluate {
                stale: body.u8()? != 0,
                machine: body.string()?,
                payload: body.bytes()?.to_vec(),
            },
            12 => Op::Hello { version: body.u32()?, own_consistency: body.u8()? != 0 },
            13 => Op::Attach { server: body.u64()? },
            14 => Op::Rejoin,
            15 => read_wait(&mut body)?,
            16 => Op::FollowChange {
                change: body.bytes()?.to_vec(),
                dry_run: body.u8()? != 0,
                force: body.u8()? != 0,
                anyway: body.u8()? != 0,
            },
            17 => Op::Rows {
                machine: body.string()?,
                table: if body.u8()? != 0 { Some(body.string()?) } else { None },
            },
            18 => Op::Tables { machine: body.string()?, stale: body.u8()? != 0 },
            19 => Op::Scan { machine: body.string()?, ranges: read_ranges(&mut body)? },
            20 => Op::LeaseQuery { machine: body.string()?, payload: body.bytes()?.to_vec() },
            21 => Op::ShareSnapshot { id: body.u64()?, keep: body.u8()? != 0 },
            22 => Op::SharedCache { layout: body.u32()? },
            _ => return Err(FrameError::Malformed("unknown operation")),
        };
        body.end()?;
        Ok(Request { id, deadline_ms, principal, op })
    }
}

fn write_op(out: &mut Writer, op: &Op) {
    match op {
        Op::Command { machine, payload } | Op::LeaseQuery { machine, payload } => {
            out.u8(if op.writes() { 0 } else { 20 });
            out.bytes(machine.as_bytes());
            out.bytes(payload);
        }
        Op::Query { machine, payload, stale } | Op::Evaluate { machine, payload, stale } => {
            out.u8(if matches!(op, Op::Query { .. }) { 1 } else { 11 });
            out.u8(u8::from(*stale));
            out.bytes(machine.as_bytes());
            out.bytes(payload);
        }
        Op::Status => out.u8(2),
        Op::Transfer { to } => {
            out.u8(3);
            out.u64(*to);
        }
        Op::Change { change, dry_run, force } => write_flagged(out, 4, change, &[dry_run, force]),
        Op::FollowChange { change, dry_run, force, anyway } => {
            write_flagged(out, 16, change, &[dry_run, force, anyway]);
        }
        Op::Rows { machine, table } => write_rows(out, machine, table.as_deref()),
        Op::Tables { machine, stale } => write_flagged(out, 18, machine.as_bytes(), &[stale]),
        Op::Scan { machine, ranges } => write_scan(out, machine, ranges),
        Op::ShareSnapshot { id, keep } => {
            out.u8(21);
            out.u64(*id);
            out.u8(u8::from(*keep));
        }
        Op::SharedCache { layout } => {
            out.u8(22);
            out.u32(*layout);
        }
        Op::Machines { stale } => {
            out.u8(5);
            out.u8(u8::from(*stale));
        }
        Op::Events { machine, since, limit } => {
            out.u8(6);
            out.bytes(machine.as_bytes());
            out.u64(*since);
            out.u32(*limit);
        }
        Op::LeaderStatus => out.u8(7),
        Op::Log { from, limit } => {
            out.u8(8);
            out.u64(*from);
            out.u32(*limit);
        }
        Op::Wait { above } => {
            out.u8(9);
            out.u64(*above);
        }
        Op::Snapshot { stale } => {
            out.u8(10);
            out.u8(u8::from(*stale));
        }
        Op::Hello { version, own_consistency } => {
            out.u8(12);
            out.u32(*version);
            out.u8(u8::from(*own_consistency));
        }
        Op::Attach { server } => {
            out.u8(13);
            out.u64(*server);
        }
        Op::Rejoin => out.u8(14),
        Op::WaitForKeys { keys, above, revision } => write_wait(out, keys, *above, *revision),
    }
}

fn write_flagged(out: &mut Writer, number: u8, bytes: &[u8], flags: &[&bool]) {
    out.u8(number);
    out.bytes(bytes);
    flags.iter().for_each(|flag| out.u8(u8::from(**flag)));
}

fn write_rows(out: &mut Writer, machine: &str, table: Option<&str>) {
    out.u8(17);
    out.bytes(machine.as_bytes());
    out.u8(u8::from(table.is_some()));
    table.iter().for_each(|table| out.bytes(table.as_bytes()));
}

fn write_scan(out: &mut Writer, machine: &str, ranges: &[[Vec<u8>; 2]]) {
    out.u8(19);
    out.bytes(machine.as_bytes());
    out.u32(u32::try_from(ranges.len()).expect("they fit into a frame"));
    ranges.iter().flatten().for_each(|key| out.bytes(key));
}

fn read_ranges(body: &mut Reader<'_>) -> Result<Vec<[Vec<u8>; 2]>, FrameError> {
    (0..body.u32()?).map(|_| Ok([body.bytes()?.to_vec(), body.bytes()?.to_vec()])).collect()
}

fn write_wait(out: &mut Writer, keys: &[Vec<u8>], above: u64, revision: i64) {
    out.u8(15);
    out.u64(above);
    out.u64(revision.cast_unsigned());
    out.u32(u32::try_from(keys.len()).expect("they fit into a frame"));
    keys.iter().for_each(|key| out.bytes(key));
}

fn read_keys(body: &mut Reader<'_>) -> Result<Vec<Vec<u8>>, FrameError> {
    (0..body.u32()?).map(|_| Ok(body.bytes()?.to_vec())).collect()
}

fn read_wait(body: &mut Reader<'_>) -> Result<Op, FrameError> {
    let (above, revision) = (body.u64()?, body.u64()?.cast_signed());
    Ok(Op::WaitForKeys { keys: read_keys(body)?, above, revision })
}

impl Response {
    /// Encodes the response as a frame, including the length.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::frame();
        out.u64(self.id);
        match &self.answer {
            Answer::Outcome { index, outcome: Ok(reply) } => {
                out.u8(0);
                out.u64(*index);
                out.bytes(reply);
            }
            Answer::Outcome { index, outcome: Err(Rejection { code, message }) } => {
                out.u8(1);
                out.u64(*index);
                out.u32(*code);
                out.bytes(message.as_bytes());
            }
            Answer::Json(text) => {
                out.u8(2);
                out.bytes(text.as_bytes());
            }
            Answer::Status(report) => {
                out.u8(2);
                out.bytes(report.to_json().as_bytes());
            }
            Answer::Hello { version } => {
                out.u8(7);
                out.u32(*version);
            }
            Answer::Done => out.u8(3),
            Answer::Events(events) => {
                out.u8(5);
                out.u32(u32::try_from(events.len()).expect("a page of them"));
                for KeptEvent { number, index, topic, payload } in events {
                    out.u64(*number);
                    out.u64(*index);
                    out.bytes(topic);
                    out.bytes(payload);
                }
            }
            Answer::Chunk(chunk) => {
                out.u8(6);
                out.bytes(chunk);
            }
            Answer::Failed(Failure { kind, message, hint }) => {
                out.u8(4);
                let code = KINDS.iter().position(|known| known == kind).expect("KINDS has all");
                out.u8(u8::try_from(code).expect("few kinds"));
                out.bytes(message.as_bytes());
                out.bytes(hint.as_bytes());
            }
        }
        out.finish()
    }

    /// Decodes the body of a frame, without the length.
    ///
    /// # Errors
    /// When it is malformed.
    pub fn decode(body: &[u8]) -> Result<Response, FrameError> {
        let mut body = Reader(body);
        let id = body.u64()?;
        let answer = match body.u8()? {
            0 => Answer::Outcome { index: body.u64()?, outcome: Ok(body.bytes()?.to_vec()) },
            1 => Answer::Outcome {
                index: body.u64()?,
                outcome: Err(Rejection { code: body.u32()?, message: body.string()? }),
            },
            2 => Answer::Json(body.string()?),
            3 => Answer::Done,
            4 => {
                let kind = *KINDS
                    .get(usize::from(body.u8()?))
                    .ok_or(FrameError::Malformed("unknown kind of failure"))?;
                Answer::Failed(Failure { kind, message: body.string()?, hint: body.string()? })
            }
            5 => Answer::Events(read_events(&mut body)?),
            6 => Answer::Chunk(body.bytes()?.to_vec()),
            7 => Answer::Hello { version: body.u32()? },
            _ => return Err(FrameError::Malformed("unknown answer")),
        };
        body.end()?;
        Ok(Response { id, answer })
    }
}

fn read_events(body: &mut Reader<'_>) -> Result<Vec<KeptEvent>, FrameError> {
    let mut events = Vec::new();
    for _ in 0..body.u32()? {
        events.push(KeptEvent {
            number: body.u64()?,
            index: body.u64()?,
            topic: body.bytes()?.to_vec(),
            payload: body.bytes()?.to_vec(),
        });
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::{VERSION, body_length};

    fn requests() -> Vec<Request> {
        let ops = [
            Op::Command { machine: "kv".to_owned(), payload: vec![1, 2, 3] },
            Op::Query { machine: "kv".to_owned(), payload: vec![], stale: true },
            Op::Status,
            Op::Transfer { to: 3 },
            Op::Change { change: vec![1, 9], dry_run: true, force: false },
            Op::Machines { stale: true },
            Op::Events { machine: "kv".to_owned(), since: 5, limit: 9 },
            Op::LeaderStatus,
            Op::Log { from: 3, limit: 2 },
            Op::Wait { above: 4 },
            Op::Snapshot { stale: true },
            Op::Evaluate { machine: "kv".to_owned(), payload: vec![4], stale: false },
            Op::Hello { version: VERSION, own_consistency: true },
            Op::Attach { server: 8 },
            Op::WaitForKeys { keys: vec![vec![1], vec![2, 3]], above: 4, revision: 5 },
            Op::FollowChange { change: vec![1], dry_run: false, force: false, anyway: true },
            Op::Rows { machine: "stock".to_owned(), table: Some("lent".to_owned()) },
            Op::Rows { machine: "stock".to_owned(), table: None },
            Op::Tables { machine: "stock".to_owned(), stale: true },
            Op::Scan { machine: "stock".to_owned(), ranges: vec![[vec![1], vec![]]] },
            Op::LeaseQuery { machine: "kv".to_owned(), payload: vec![1] },
            Op::ShareSnapshot { id: 9, keep: true },
            Op::SharedCache { layout: 1 },
        ];
        ops.into_iter()
            .map(|op| Request { id: 7, deadline_ms: 5000, principal: "alice".to_owned(), op })
            .collect()
    }

    #[test]
    fn requests_survive_the_round_trip() {
        for request in requests() {
            let frame = request.encode();
            let length = body_length(frame[..4].try_into().unwrap()).unwrap();
            assert_eq!(length, frame.len() - 4);
            assert_eq!(Request::decode(&frame[4..]).unwrap(), request);
        }
    }

    #[test]
    fn answers_survive_the_round_trip() {
        let rejection = Rejection { code: 100, message: "no".to_owned() };
        let answers = [
            Answer::Outcome { index: 9, outcome: Ok(vec![5]) },
            Answer::Outcome { index: 9, outcome: Err(rejection) },
            Answer::Json("{}".to_owned()),
            Answer::Done,
            Answer::Hello { version: VERSION },
            Answer::Chunk(vec![1, 2]),
            Answer::Events(vec![KeptEvent {
                number: 4,
                index: 9,
                topic: vec![1],
                payload: vec![],
            }]),
        ];
        let failures = KINDS.map(|kind| Answer::Failed(Failure::new(kind, "x").hint("Do.")));
        for answer in answers.into_iter().chain(failures) {
            let response = Response { id: 1, answer };
            assert_eq!(Response::decode(&response.encode()[4..]).unwrap(), response);
        }
    }

    /// Released clients and nodes send these bytes.
    #[test]
    fn the_encoding_of_version_1_does_not_change() {
        let released: [&[u8]; 12] = [
            b"\0\x02\0\0\0kv\x03\0\0\0\x01\x02\x03",
            b"\x01\x01\x02\0\0\0kv\0\0\0\0",
            b"\x02",
            b"\x03\x03\0\0\0\0\0\0\0",
            b"\x04\x02\0\0\0\x01\x09\x01\0",
            b"\x05\x01",
            b"\x06\x02\0\0\0kv\x05\0\0\0\0\0\0\0\x09\0\0\0",
            b"\x07",
            b"\x08\x03\0\0\0\0\0\0\0\x02\0\0\0",
            b"\x09\x04\0\0\0\0\0\0\0",
            b"\x0a\x01",
            b"\x0b\0\x02\0\0\0kv\x01\0\0\0\x04",
        ];
        let head = b"\x07\0\0\0\0\0\0\0\x88\x13\0\0\x05\0\0\0alice";
        let first = requests().into_iter().filter(|request| request.op.version() == 1);
        let encoded: Vec<_> = first.map(|request| request.encode().split_off(4)).collect();
        assert_eq!(encoded, released.map(|op| [&head[..], op].concat()));

        let answer = Answer::Status(Box::default());
        let received = Response::decode(&Response { id: 1, answer }.encode()[4..]).unwrap();
        assert!(matches!(received.answer, Answer::Json(_)), "{received:?}");
    }

    #[test]
    fn every_cut_and_every_flip_is_survived() {
        for request in requests() {
            let frame = request.encode();
            for cut in 4..frame.len() {
                assert!(Request::decode(&frame[4..cut]).is_err(), "cut at {cut} was accepted");
            }
            for at in 4..frame.len() {
                let mut flipped = frame.clone();
                flipped[at] ^= 0xff;
                let _survives = Request::decode(&flipped[4..]);
            }
        }
    }

    #[test]
    fn a_giant_length_is_refused_before_anything_is_allocated() {
        assert_eq!(body_length([0xff; 4]), Err(FrameError::TooLarge(u32::MAX as usize)));
    }
}
