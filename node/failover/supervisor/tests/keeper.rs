//! What the simulation leaves out, because it needs `force`.

use pgraft_failover::{Cluster, Command, Position, Rule, decide};
use pgraft_supervisor::directory::Found;
use pgraft_supervisor::keeper::{
    Clearing, Directory, Event, Folders, Goal, Job, Keeper, News, Notes, Outcome, Setup,
};
use pgraft_supervisor::{Input, Pulse, Wal};

const START: Position = Position { timeline: 1, lsn: 5 };

/// Lets each job succeed at once, until the keeper waits or wants to empty the folders.
fn tell(keeper: &mut Keeper, event: Event) -> Option<Clearing> {
    let mut events = vec![event];
    while let Some(event) = events.pop() {
        let orders = keeper.step(0, event);
        events.extend(orders.store.map(|_| Event::Stored(Ok(()))));
        let Some((id, job)) = orders.begin else { continue };
        let marker = Some(keeper.notes().marker);
        let outcome = match job {
            Job::Examine => {
                Outcome::Examined(Directory::Found(Found { marker, ..Found::default() }, START))
            }
            Job::Configure(_) => Outcome::Marked(0),
            Job::Start(_) => Outcome::Started(0),
            Job::ReadWal => Outcome::Wal(Wal(vec![START])),
            Job::Promote(timeline) => Outcome::Wal(Wal(vec![START, Position { timeline, lsn: 6 }])),
            Job::Survey(_) => Outcome::Surveyed(Folders {
                has_data: true,
                has_files: true,
                marker,
                ..Folders::default()
            }),
            Job::Clear(how) => return Some(how),
            _ => Outcome::Done,
        };
        events.push(Event::Done(id, outcome));
    }
    None
}

#[test]
fn a_new_copy_is_deleted_only_if_it_was_never_the_primary() {
    for (is_forced, expected) in [(false, Clearing::Remove), (true, Clearing::MoveAside)] {
        let found = Command::Found {
            founder: 0,
            run: 0,
            system: 0,
            timeline: 1,
            wanted_voters: [0, 1].into(),
            failover_after_ms: 1_000,
        };
        let first = Cluster { rule: Rule::majority([0, 1].into()), ..decide(None, found).unwrap() };
        let machine = |it: Cluster| Event::Learned(News::Machine(it.epoch, Some(it), None));
        let notes = Notes { is_new_copy: true, ..Notes::default() };
        let keeper = &mut Keeper::new(Setup::default(), notes, Default::default(), 0);
        tell(keeper, machine(first.clone()));
        tell(keeper, Event::Learned(News::Joined(1)));
        // A run has the number of the job after which it began.
        for run in (0..10).filter(|_| is_forced) {
            tell(keeper, machine(Cluster { epoch: 2, primary: 1, run, ..first.clone() }));
        }
        assert_eq!(keeper.leads(), is_forced);
        tell(keeper, machine(Cluster { epoch: 3, ..first }));
        let pulse =
            Pulse { epoch: 3, wal: Wal(vec![START]), checkpointed: true, is_established: true };
        tell(keeper, Event::Protocol(Input::Pulse(pulse)));
        assert_eq!(tell(keeper, Event::Asked(Goal::Reinit)), Some(expected));
    }
}
