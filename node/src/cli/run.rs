//! `pgraft run`: runs a node, and a PostgreSQL server with automatic failover. The crate
//! `pgraft-run` controls the server. It uses the node only through its socket, so the server and
//! its replication go on while the node is started again.

mod check;
mod settings;

use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use pgraft_node::address::Address;
use pgraft_node::settings::Settings;
use pgraft_node::{Ended, Node, take_over, was_called};
use pgraft_run::{NodeStart, Options, Run};
use tokio::time::Instant;

use super::serve::events::{Event, Events};
use super::serve::{self, check_variables};
use super::{Connection, Error};

pub(super) use settings::Arguments;

/// The pause before a failed node is started again. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// After a node has run for this time, the pause is short again.
const RECOVERED: Duration = Duration::from_secs(60);

pub(super) fn run(connection: &Connection, arguments: &Arguments) -> Result<(), Error> {
    check_variables()?;
    if arguments.check {
        return check::run(connection, arguments.read()?);
    }
    let settings::All { node: settings, options, http_address, .. } = arguments.read()?;
    let events = Events::begin(&settings)?;
    Node::check(&settings).map_err(|error| Error::Other(error.to_string()))?;
    // The node would report a used port only after PostgreSQL's data directory was created.
    let listen = settings.listen().map_err(|error| Error::Other(error.to_string()))?;
    drop(bind("listen_address", &listen)?);
    if let Some(address) = http_address {
        let failed = |error| Error::Other(format!("serve {address}: {error}"));
        pgraft_run_http::serve(bind("http_address", &address)?, options.data_dir.clone())
            .map_err(failed)?;
    }
    let pgdata = options.pgdata.clone();
    let mut node =
        RestartingNode { settings, pgdata, was_closed: false, state: State::Off, pause: PAUSE_MIN };
    while serve_generation(arguments, options.clone(), &mut node, &events)? {
        if std::iter::from_fn(|| events.next_within(Duration::ZERO)).any(|it| it == Event::Stop) {
            break;
        }
        tracing::info!("starting again, because another cluster has replaced this one");
    }
    Ok(())
}

/// Runs the driver and the node. Returns whether both must start again, because another
/// cluster has replaced theirs.
fn serve_generation(
    arguments: &Arguments,
    mut options: Options,
    node: &mut RestartingNode,
    events: &Events,
) -> Result<bool, Error> {
    let start = Run::node_start(&options).map_err(Error::Other)?;
    // A reload can have chosen other files.
    options.certificates = node.settings.certificates.for_nodes().unwrap_or(options.certificates);
    let server = Run::start(options, events.on_end()).map_err(Error::Other)?;
    node.settings.database = Some(server.database());
    let result =
        node.start(&start, events).and_then(|()| supervise(arguments, &server, node, events));
    tracing::info!("stopping");
    server.stop();
    let stopped = node.stop();
    result.and_then(|again| stopped.map(|()| again))
}

fn bind(setting: &str, address: &Address) -> Result<TcpListener, Error> {
    TcpListener::bind((address.host(), address.port()))
        .map_err(|error| Error::Other(format!("listen at {address} (setting {setting}): {error}")))
}

/// Returns when the driver must end, and whether it must then start again.
fn supervise(
    arguments: &Arguments,
    server: &Run,
    node: &mut RestartingNode,
    events: &Events,
) -> Result<bool, Error> {
    loop {
        let event = match node.state {
            State::Running { .. } | State::Off => Some(events.next()),
            State::Down { until } => {
                events.next_within(until.saturating_duration_since(Instant::now()))
            }
        };
        match event {
            Some(Event::Stop) => return Ok(false),
            Some(Event::Reload) => match arguments.read() {
                Ok(all) => {
                    server.reload(all.options.certificates);
                    node.reload(&all.node);
                }
                Err(error) => {
                    tracing::error!("the settings were not read again: {error}");
                    server.reload(node.settings.certificates.for_nodes().unwrap_or_default());
                }
            },
            Some(Event::Ended) => {
                // A primary goes on without its node, but not as a second cluster.
                if node.has_closed() {
                    return Ok(true);
                }
                node.notice_end()?;
                match server.ended() {
                    Some(pgraft_run::Ended::Failed(why)) => return Err(Error::Other(why)),
                    Some(pgraft_run::Ended::Replaced) => return Ok(true),
                    None => {}
                }
            }
            None => node.start_again(events),
        }
    }
}

/// A node that is started again after each failure.
struct RestartingNode {
    settings: Settings,
    pgdata: PathBuf,
    was_closed: bool,
    state: State,
    /// The pause after the next failure.
    pause: Duration,
}

enum State {
    /// It has not started, or a take-over has closed this server.
    Off,
    Running {
        node: Node,
        since: Instant,
    },
    Down {
        until: Instant,
    },
}

impl RestartingNode {
    fn start(&mut self, how: &NodeStart, events: &Events) -> Result<(), Error> {
        let prepared = match how {
            NodeStart::Never => return Ok(()),
            NodeStart::AsUsual => Ok(()),
            NodeStart::Join(number) => take_over::join(&self.settings, *number),
            NodeStart::Found(number, (id, address), snapshot) => {
                take_over::found(&self.settings, *number, (*id, address), snapshot)
            }
        };
        prepared.map_err(Error::Other)?;
        let node = self.launch(events)?;
        self.state = State::Running { node, since: Instant::now() };
        Ok(())
    }

    fn launch(&mut self, events: &Events) -> Result<Node, Error> {
        self.settings.past = Run::past(&self.pgdata);
        self.was_closed = was_called(&self.settings.data_dir);
        serve::start(&self.settings, events)
    }

    /// Whether another cluster has called the node since its start.
    fn has_closed(&self) -> bool {
        !self.was_closed && was_called(&self.settings.data_dir)
    }

    fn start_again(&mut self, events: &Events) {
        match self.launch(events) {
            Ok(node) => self.state = State::Running { node, since: Instant::now() },
            Err(error) => self.on_failure(&error.to_string()),
        }
    }

    /// Begins the pause if the node has failed. Returns an error if it was removed.
    fn notice_end(&mut self) -> Result<(), Error> {
        let State::Running { node, since } = &self.state else { return Ok(()) };
        match node.ended() {
            None => {}
            Some(Ended::Removed) => return Err(Error::Removed),
            Some(Ended::Failed(why)) => {
                if since.elapsed() > RECOVERED {
                    self.pause = PAUSE_MIN;
                }
                self.on_failure(&why);
            }
        }
        Ok(())
    }

    fn on_failure(&mut self, why: &str) {
        let pause = self.pause;
        tracing::error!("the node has failed, and starts again in {pause:?}: {why}");
        self.state = State::Down { until: Instant::now() + pause };
        self.pause = (2 * pause).min(PAUSE_MAX);
    }

    /// Takes the settings for certificates and compaction. The others need a restart.
    fn reload(&mut self, new: &Settings) {
        self.settings.retention.send_replace(*new.retention.borrow());
        self.settings.certificates.clone_from(&new.certificates);
        if let State::Running { node, .. } = &self.state {
            node.change_certificates(new.certificates.clone());
        }
    }

    fn stop(&mut self) -> Result<(), Error> {
        match std::mem::replace(&mut self.state, State::Off) {
            State::Running { node, .. } => serve::stop(node, &self.settings),
            State::Down { .. } | State::Off => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(data_dir: &std::path::Path, address: &str) -> Settings {
        Settings {
            name: "a".to_owned(),
            listen_address: address.to_owned(),
            initial_cluster: format!("a={address}"),
            data_dir: data_dir.to_owned(),
            socket: data_dir.join("pgraft.sock"),
            ..Settings::defaults()
        }
    }

    #[test]
    fn a_node_is_started_again_until_it_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let (dir, events) = (folder.path().join("node"), Events::without_signals());
        let used = TcpListener::bind("127.0.0.1:0").unwrap();
        let settings = settings(&dir, &used.local_addr().unwrap().to_string());
        let pgdata = folder.path().join("data");
        let mut node = RestartingNode {
            settings,
            pgdata,
            was_closed: false,
            state: State::Off,
            pause: PAUSE_MIN,
        };
        node.start(&NodeStart::AsUsual, &events).unwrap();
        assert_eq!(events.next(), Event::Ended);
        node.notice_end().unwrap();
        assert!(matches!(node.state, State::Down { .. }));

        // The start itself fails while the data directory is a file.
        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::write(&dir, "").unwrap();
        for pause in [2, 4, 8, 8].map(Duration::from_secs) {
            node.start_again(&events);
            assert!(matches!(node.state, State::Down { .. }) && node.pause == pause);
        }

        std::fs::remove_file(&dir).unwrap();
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("excluded"), "removed\nit was removed").unwrap();
        node.start_again(&events);
        assert_eq!(events.next(), Event::Ended);
        assert!(matches!(node.notice_end(), Err(Error::Removed)));
    }
}
