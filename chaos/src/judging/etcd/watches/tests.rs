//! The checker accepts the right messages, and names each violated guarantee.

use pgraft_etcd::proto::etcdserverpb::ResponseHeader;
use pgraft_judge::Rank;

use super::*;

/// Revisions 2 to 7.
fn changes() -> Changes {
    Changes::of_test(&["a=1", "b=1", "a=2", "a", "b=2", "a=3"])
}

fn sent(request: WatchCreateRequest) -> Vec<u8> {
    let request_union = Some(RequestUnion::CreateRequest(request));
    WatchRequest { request_union }.encode_to_vec()
}

fn response(revision: i64) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, ..WatchResponse::default() }
}

fn pair(pair: &kv::KeyValue) -> mvccpb::KeyValue {
    let kv::KeyValue { key, create_revision, mod_revision, version, lease, value } = pair.clone();
    mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease }
}

/// The changes with these numbers, as a node sends them with previous pairs.
fn response_with(numbers: &[usize]) -> WatchResponse {
    let changes = changes();
    let event = |number: &usize| {
        let event = &changes.events[*number];
        mvccpb::Event {
            r#type: i32::from(event.kind == kv::EventKind::Delete),
            kv: Some(pair(&event.kv)),
            prev_kv: changes.previous(*number).map(pair),
        }
    };
    let events = numbers.iter().map(event).collect();
    WatchResponse { events, ..response(7) }
}

/// The verdict on a watcher of `a` with previous pairs, which starts at a revision and receives
/// these responses.
fn judged(start_revision: i64, responses: &[WatchResponse]) -> Verdict {
    let request = WatchCreateRequest {
        key: b"a".to_vec(),
        start_revision,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let created = WatchResponse { created: true, ..response(3) };
    let received = [created].into_iter().chain(responses.iter().cloned());
    let received = received.map(|response| (false, response.encode_to_vec()));
    let messages = [(true, sent(request))].into_iter().chain(received);
    let event = |(sent, payload)| {
        let message = Message { stream: 1, node: 1, sent, payload };
        HistoryEvent { at_us: 1, kind: EventKind::Message(message) }
    };
    check(&messages.map(event).collect::<Vec<HistoryEvent>>(), &changes()).unwrap()
}

#[test]
fn right_messages_pass() {
    let bookmark = response(7);
    for (start, numbers) in [(1, [0, 2, 3, 5].as_slice()), (0, &[2, 3, 5]), (4, &[2, 3, 5])] {
        let (first, rest) = numbers.split_at(1);
        let verdict = judged(start, &[response_with(first), response_with(rest), bookmark.clone()]);
        assert_eq!(verdict.rank, Rank::Pass, "{verdict:?}");
    }
}

#[test]
fn canary_each_violated_guarantee_is_named() {
    let mut without_previous = response_with(&[0, 2]);
    without_previous.events[1].prev_kv = None;
    let mut other_creation = response_with(&[0, 2]);
    other_creation.events[1].kv.as_mut().unwrap().create_revision = 4;
    let ended = WatchResponse { canceled: true, compact_revision: 3, ..response(7) };
    for (start, responses, says) in [
        (1, vec![response_with(&[0, 3])], "reliable: there is a gap"),
        (1, vec![response_with(&[0, 2, 2])], "ordered, unique"),
        (1, vec![response_with(&[0, 2]), response_with(&[0])], "ordered, unique"),
        (4, vec![response_with(&[0])], "resumable"),
        (1, vec![response_with(&[0, 1])], "filterable"),
        (1, vec![response_with(&[0]), response(4)], "bookmarkable"),
        (7, vec![response(4)], "bookmarkable: progress up to revision 4 came to a watcher"),
        (1, vec![without_previous], "previous pair: revision 4"),
        (1, vec![other_creation], "creation"),
        (1, vec![ended], "nobody compacted the store"),
    ] {
        let verdict = judged(start, &responses);
        assert_eq!(verdict.rank, Rank::Fail, "{says}");
        assert!(verdict.says.contains(says), "{verdict:?}");
    }
}
