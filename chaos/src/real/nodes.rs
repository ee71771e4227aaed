//! Starts, kills, stops, pauses and restarts real nodes as processes. All of them end when this
//! program ends. `nemesis` decides when.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use pgraft_judge::history::{EventKind, Role};
use pgraft_servers::network::Network;
use pgraft_servers::{Process, poll, stalls};

use super::program::{Node, Site};
use crate::clients::roster::Roster;
use crate::journal::{Causes, Journal};
use crate::progress::Stopwatch;

/// Time after which a node that ended by itself starts again.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// Maximum time in which a node must stop after a request.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

struct Place {
    node: Node,
    /// The time at which the node starts again.
    starts: Option<Duration>,
    /// Set when the node was asked to stop: the time between its end and its next start.
    down_for: Option<Duration>,
    /// Whether the node leaves the cluster. It then ends by itself and does not start again.
    is_leaving: bool,
}

/// All nodes. They are killed when this value is dropped.
pub(super) struct Cluster {
    pub(super) network: Network,
    pub(super) journal: Journal,
    pub(super) roster: Rc<Roster>,
    places: BTreeMap<u64, Place>,
    site: Rc<Site>,
    clock: Stopwatch,
}

impl Cluster {
    pub(super) fn form(
        nodes: u64,
        site: &Rc<Site>,
        (journal, roster): (&Journal, &Rc<Roster>),
        clock: Stopwatch,
    ) -> Result<Cluster, String> {
        let mut cluster = Cluster {
            network: Network::new()?,
            journal: journal.clone(),
            roster: Rc::clone(roster),
            places: BTreeMap::new(),
            site: Rc::clone(site),
            clock,
        };
        let members = Vec::from_iter(1..=nodes);
        for place in 1..=nodes {
            cluster.start_new(place, &members, false)?;
        }
        Ok(cluster)
    }

    /// Starts a node that waits to be added, and returns its place.
    pub(super) fn add(&mut self) -> Result<u64, String> {
        let place = self.places.keys().last().map_or(1, |last| last + 1);
        self.start_new(place, &[self.present(), vec![place]].concat(), true)?;
        Ok(place)
    }

    fn start_new(&mut self, number: u64, members: &[u64], joins: bool) -> Result<(), String> {
        self.network.add(number)?;
        let node = self.site.create(number, members, joins);
        let place = Place { node, starts: None, down_for: None, is_leaving: false };
        self.places.insert(number, place);
        self.start(number)
    }

    fn start(&mut self, number: u64) -> Result<(), String> {
        let place = self.places.get_mut(&number).expect("the place exists");
        place.node.start().map_err(|error| format!("start n{number}: {error}"))?;
        place.starts = None;
        self.roster.set_up(number, true);
        Ok(())
    }

    /// The places of all nodes that are members or will become members.
    pub(super) fn present(&self) -> Vec<u64> {
        self.places
            .iter()
            .filter(|(_, place)| !place.is_leaving)
            .map(|(number, _)| *number)
            .collect()
    }

    /// The places of the members that are running.
    pub(super) fn running(&self) -> impl Iterator<Item = u64> {
        self.present().into_iter().filter(|number| self.process(*number).is_some())
    }

    /// Kills a node with SIGKILL. It starts again after `down_for`.
    pub(super) fn kill(&mut self, number: u64, down_for: Duration) {
        let back = self.clock.elapsed() + down_for;
        let Some(place) = self.running_place(number) else { return };
        place.node.kill();
        (place.down_for, place.starts) = (None, Some(back));
        self.journal.mark("node_killed");
        self.note_down(number);
    }

    /// Kills all nodes at once. They are paused first, so that no node notices the end of another
    /// one.
    pub(super) fn kill_all(&mut self, down_for: Duration) {
        let places = self.present();
        places.iter().filter_map(|place| self.process(*place)).for_each(Process::suspend);
        places.into_iter().for_each(|place| self.kill(place, down_for));
    }

    /// Asks a node to stop. It starts again `down_for` after its end.
    pub(super) fn restart(&mut self, number: u64, down_for: Duration) {
        let Some(place) = self.running_place(number) else { return };
        place.down_for = Some(down_for);
        place.node.process().interrupt();
    }

    /// Pauses a node with SIGSTOP.
    pub(super) fn pause(&self, number: u64) {
        self.roster.note_pause(number);
        if let Some(process) = self.process(number) {
            process.suspend();
            self.journal.mark("node_paused");
        }
    }

    /// Continues a node with SIGCONT.
    pub(super) fn resume(&self, number: u64) {
        self.process(number).into_iter().for_each(Process::resume);
    }

    /// Marks a node as leaving the cluster. If it never joined, it would wait forever, so it is
    /// killed.
    pub(super) fn mark_leaving(&mut self, number: u64, has_joined: bool) {
        if !has_joined {
            self.kill(number, Duration::ZERO);
        }
        self.places.get_mut(&number).expect("the place exists").is_leaving = true;
    }

    /// Continues all paused nodes, and starts all stopped nodes now.
    pub(super) fn heal(&mut self) {
        let now = self.clock.elapsed();
        for number in self.present() {
            self.resume(number);
            let place = self.places.get_mut(&number).expect("the place exists");
            place.starts = place.starts.map(|_| now);
            place.down_for = place.down_for.map(|_| Duration::ZERO);
        }
    }

    /// Notes which nodes have ended, and starts the nodes that are due.
    pub(super) fn update_nodes(&mut self) -> Result<(), String> {
        let now = self.clock.elapsed();
        let numbers: Vec<u64> = self.places.keys().copied().collect();
        for number in numbers {
            let place = self.places.get_mut(&number).expect("the place exists");
            if !place.node.is_running() {
                if !place.is_leaving && place.starts.is_some_and(|at| at <= now) {
                    self.start(number)?;
                }
                continue;
            }
            if !place.node.has_ended() {
                if place.is_leaving && place.node.outlives_its_node() {
                    place.node.process().interrupt();
                }
                continue;
            }
            let (down_for, is_leaving) = (place.down_for.take(), place.is_leaving);
            place.starts = Some(now + down_for.unwrap_or(RESTART_DELAY));
            self.note_down(number);
            if down_for.is_some() {
                self.journal.mark("node_restarted");
            } else if !is_leaving {
                let log = self.places[&number].node.log();
                let why = log.lines().last().unwrap_or("it wrote no line");
                // A real disk can be slow at any time.
                let causes = Causes { slow: true, ..Causes::default() };
                self.journal.note_end(number, why, causes);
            }
        }
        Ok(())
    }

    fn note_down(&self, node: u64) {
        self.roster.set_up(node, false);
        self.journal.note(EventKind::Role(Role { node, term: 0, role: "down".to_owned() }));
    }

    /// Stops all nodes as an administrator does.
    pub(super) fn stop(&mut self) {
        self.places.keys().filter_map(|number| self.process(*number)).for_each(Process::interrupt);
        let stopwatch = Stopwatch::start();
        for (number, place) in &mut self.places {
            let left = STOP_TIMEOUT.saturating_sub(stopwatch.elapsed());
            if poll(left, || place.node.has_ended().then_some(())).is_none() {
                place.node.kill();
                let says = format!("n{number} runs after {STOP_TIMEOUT:?}");
                self.journal.missed_limit(
                    "nodes stop when asked",
                    says,
                    &stalls::note(STOP_TIMEOUT),
                );
            }
        }
    }

    fn process(&self, number: u64) -> Option<&Process> {
        let node = &self.places.get(&number)?.node;
        node.is_running().then(|| node.process())
    }

    fn running_place(&mut self, number: u64) -> Option<&mut Place> {
        self.places.get_mut(&number).filter(|place| place.node.is_running())
    }

    /// The folders that contain the raft.db of each member.
    pub(super) fn log_folders(&self) -> Vec<PathBuf> {
        self.present().iter().map(|number| self.places[number].node.log_folder.clone()).collect()
    }

    /// The recordings of the members.
    pub(super) fn recordings(&self) -> Vec<PathBuf> {
        let files = self.present().into_iter().map(|n| self.site.home(n).with_extension("record"));
        files.filter(|file| file.exists()).collect()
    }

    /// Log lines of all nodes.
    pub(super) fn log(&self) -> String {
        let one = |(number, place): (&u64, &Place)| format!("== n{number}\n{}", place.node.log());
        self.places.iter().map(one).collect()
    }
}
