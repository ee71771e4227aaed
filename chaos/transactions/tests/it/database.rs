//! Makes long histories with a modelled database that has snapshots.

use pgraft_transactions::history::{History, Moment, Outcome, Step, Transaction};
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

const SESSIONS: usize = 10;
const KEYS_IN_USE: usize = 100;
/// After this number of transactions, one key is replaced.
const RENEWAL: usize = 25;

/// A commit fails if a list that it writes has changed; if `is_serializable`, any of its lists.
pub(crate) fn history(count: usize, is_serializable: bool, rng: &mut ChaCha8Rng) -> History {
    let (mut history, mut value) = (History::default(), 0);
    let mut lists: Vec<Vec<i64>> = vec![Vec::new(); count / RENEWAL + KEYS_IN_USE];
    let mut open: [_; SESSIONS] = Default::default();
    for position in 0.. {
        let (now, session) =
            (Moment { position, us: position * 50 }, rng.random_range(0..SESSIONS));
        let place = history.transactions.len();
        if let Some((place, lengths)) =
            Option::<(usize, Vec<(usize, usize)>)>::take(&mut open[session])
        {
            let it = &mut history.transactions[place];
            let commits = lengths.iter().all(|(key, length)| lists[*key].len() == *length);
            (it.ended, it.outcome) =
                (now, if commits { Outcome::Committed } else { Outcome::Aborted });
            for step in &mut it.steps {
                match step {
                    Step::Append(key, value) if commits => lists[*key as usize].push(*value),
                    Step::Read(_, list) if !commits => *list = None,
                    _ => {}
                }
            }
        } else if place < count {
            let (mut lengths, mut own) = (Vec::new(), Vec::new());
            let steps = Box::from_iter((0..rng.random_range(1..=4)).map(|_| {
                let (key, writes) =
                    (place / RENEWAL + rng.random_range(0..KEYS_IN_USE), rng.random());
                lengths.extend((writes || is_serializable).then_some((key, lists[key].len())));
                if writes {
                    value += 1;
                    own.push((key, value));
                    return Step::Append(key as i64, value);
                }
                let own = own.iter().filter(|it| it.0 == key).map(|it| it.1);
                let list = history.lists.add(key as i64, lists[key].iter().copied().chain(own));
                Step::Read(key as i64, Some(list))
            }));
            open[session] = Some((place, lengths));
            let (number, session) = (place as u64, session as u64);
            let it = Transaction { number, session, began: now, steps, ..Transaction::default() };
            history.transactions.push(it);
        } else if open.iter().all(Option::is_none) {
            break;
        }
    }
    history
}
