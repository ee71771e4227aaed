//! All metrics of a node, in Prometheus' text format. Metrics with the same meaning as in etcd have
//! the same name. docs/OPERATIONS.md describes them for users; a test compares the names.

mod traffic;

mod servers;

use std::fmt;

use pgraft_run_types::status::Overview;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use self::servers::{of_failover, of_patroni};
use crate::gathered::Gathered;
use crate::histogram::Durations;
use crate::report::{Machine, Member, Report};
use crate::requests::RequestKind;
use crate::system::{Files, Process};

/// The `Content-Type` of metrics.
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// A metric with its current values.
#[derive(Debug)]
struct Metric {
    /// The complete name, as it is exported.
    name: &'static str,
    help: &'static str,
    samples: Vec<(Labels, Value)>,
}

type Labels = Vec<(&'static str, String)>;

#[derive(Clone, Copy, Debug)]
enum Value {
    /// A number that can go up and down.
    Gauge(f64),
    /// A number that only increases while the process runs.
    Counter(f64),
    Histogram(Durations),
}

/// The metrics, as text for Prometheus.
pub(crate) fn encode(gathered: &Gathered) -> Result<String, fmt::Error> {
    as_text(metrics(gathered))
}

/// Only the metrics of `pgraft run`, as text for Prometheus. `own` lists only this server.
pub fn failover_metrics(own: &Overview) -> String {
    let all = of_failover(own).into_iter().chain(of_certificate(None, Some(own)));
    as_text(all.chain(of_patroni(own)).collect()).unwrap_or_default()
}

fn as_text(metrics: Vec<Metric>) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Metrics(metrics)));
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry)?;
    Ok(text)
}

fn metrics(gathered: &Gathered) -> Vec<Metric> {
    let mut all = vec![info(gathered)];
    all.extend(gathered.report.iter().flat_map(of_raft));
    all.extend(gathered.report.iter().flat_map(of_space));
    all.extend(of_certificate(gathered.report.as_ref(), gathered.failover.as_ref()));
    all.extend(gathered.report.iter().flat_map(of_peers));
    all.extend(traffic::with_peers(gathered));
    all.extend(traffic::with_clients(&gathered.calls));
    all.extend(of_requests(gathered));
    all.extend(of_disk(gathered));
    all.extend(gathered.files.iter().flat_map(of_files));
    all.extend(of_machines(gathered));
    all.extend(gathered.process.iter().flat_map(of_process));
    all.extend(gathered.failover.iter().flat_map(of_failover));
    all
}

fn info(gathered: &Gathered) -> Metric {
    let labels =
        vec![("name", gathered.name.clone()), ("version", env!("CARGO_PKG_VERSION").to_owned())];
    let samples = vec![(labels, Value::Gauge(1.0))];
    Metric { name: "pgraft_info", help: "Name and version of this node; always 1", samples }
}

fn of_raft(report: &Report) -> Vec<Metric> {
    let voters = report.voters().count();
    let learner =
        report.current_members().any(|one| one.id == report.node_id && one.role == "learner");
    let log_entries = (report.last_index + 1).saturating_sub(report.first_index);
    vec![
        gauge("etcd_server_has_leader", "1 if this node knows a leader", report.leader_id != 0),
        gauge("etcd_server_is_leader", "1 if this node is the leader", report.is_leader()),
        gauge("etcd_server_is_learner", "1 if this node has no vote", learner),
        counter(
            "etcd_server_leader_changes_seen_total",
            "Changes of the leader that this node has seen",
            report.leader_changes,
        ),
        counter(
            "etcd_server_proposals_committed_total",
            "Index of the last committed log entry",
            report.commit_index,
        ),
        counter(
            "etcd_server_proposals_applied_total",
            "Index of the last log entry applied on this node",
            report.applied_index,
        ),
        gauge("pgraft_term", "Raft term", report.term),
        gauge("pgraft_voters", "Members with a vote", voters as u64),
        counter(
            "pgraft_elections_started_total",
            "Elections that this node has started",
            report.elections_started,
        ),
        gauge("pgraft_log_entries", "Entries in the Raft log of this node", log_entries),
        counter(
            "pgraft_snapshots_sent_total",
            "Snapshots sent to other members",
            report.snapshots_sent,
        ),
        counter(
            "pgraft_snapshots_failed_total",
            "Snapshots that could not be sent to another member",
            report.snapshots_failed,
        ),
        counter(
            "pgraft_snapshots_received_total",
            "Snapshots received and installed on this node",
            report.snapshots_received,
        ),
    ]
}

fn of_space(report: &Report) -> Vec<Metric> {
    let alarm = vec![("alarm_type", "NOSPACE".to_owned())];
    let mut all = vec![
        gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Size of the machines' data, without unused space of the files",
            report.used_bytes,
        ),
        Metric {
            name: "etcd_debugging_server_alarms",
            help: "1 while the alarm is active",
            samples: vec![(alarm, number(report.no_space))],
        },
    ];
    if report.quota_bytes != 0 {
        let help = "Maximum size of the machines' data";
        all.push(gauge("etcd_server_quota_backend_bytes", help, report.quota_bytes));
    }
    all
}

fn of_certificate(report: Option<&Report>, own: Option<&Overview>) -> Option<Metric> {
    let of_server = own.and_then(|it| it.servers.first()?.process.certificate_expires);
    let expires =
        report.and_then(Report::certificate_expires).into_iter().chain(of_server).min()?;
    Some(Metric {
        name: "pgraft_certificate_expiry_timestamp_seconds",
        help: "The earliest expiry in the certificate chains of this node, as Unix time",
        samples: vec![(Vec::new(), Value::Gauge(expires as f64))],
    })
}

fn of_peers(report: &Report) -> Vec<Metric> {
    let peers = || report.current_members().filter(|member| member.id != report.node_id);
    let by_name = |value: &dyn Fn(&Member) -> Option<Value>| {
        peers().filter_map(|one| Some((vec![("peer", one.name.clone())], value(one)?))).collect()
    };
    let micros = |micros: u64| Value::Gauge(micros as f64 / 1e6);
    vec![
        Metric {
            name: "pgraft_peer_connected",
            help: "1 if this node has a connection to the member",
            samples: by_name(&|peer| Some(number(report.can_reach(peer)))),
        },
        Metric {
            name: "pgraft_peer_encrypted",
            help: "1 if the connection to the member is encrypted",
            samples: by_name(&|peer| peer.encrypted.map(number)),
        },
        Metric {
            name: "pgraft_peer_round_trip_seconds",
            help: "Time for a message to the member and back",
            samples: by_name(&|peer| peer.round_trip_us.map(micros)),
        },
        Metric {
            name: "pgraft_follower_lag_entries",
            help: "Log entries that the member does not have yet; only the leader knows this",
            samples: by_name(&|peer| report.lag(peer).map(number)),
        },
    ]
}

fn of_requests(gathered: &Gathered) -> Vec<Metric> {
    let writes = gathered.requests(RequestKind::Write);
    let by_kind = |value: &dyn Fn(RequestKind) -> Value| {
        RequestKind::ALL.map(|kind| (vec![("kind", kind.name().to_owned())], value(kind))).into()
    };
    vec![
        gauge(
            "etcd_server_proposals_pending",
            "Changes that clients wait for on this node",
            writes.pending,
        ),
        counter(
            "etcd_server_proposals_failed_total",
            "Changes that the cluster could not carry out",
            writes.failed,
        ),
        Metric {
            name: "pgraft_request_duration_seconds",
            help: "Time from a client's request to the answer, by kind of request",
            samples: by_kind(&|kind| Value::Histogram(gathered.requests(kind).took)),
        },
        Metric {
            name: "pgraft_requests_failed_total",
            help: "Requests that the cluster could not carry out, by kind of request",
            samples: by_kind(&|kind| Value::Counter(gathered.requests(kind).failed as f64)),
        },
    ]
}

fn of_disk(gathered: &Gathered) -> Vec<Metric> {
    vec![
        histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Time to write entries to the Raft log, with the fsync",
            gathered.log_write,
        ),
        histogram(
            "etcd_disk_backend_commit_duration_seconds",
            "Time to make the applied changes durable in the file of the machines' data",
            gathered.checkpoint,
        ),
        histogram(
            "pgraft_apply_duration_seconds",
            "Time to apply a batch of committed log entries",
            gathered.apply,
        ),
    ]
}

fn of_files(files: &Files) -> Vec<Metric> {
    vec![
        gauge(
            "etcd_mvcc_db_total_size_in_bytes",
            "Size of the files with the machines' data",
            files.state_bytes,
        ),
        gauge("pgraft_log_size_bytes", "Size of the files with the Raft log", files.log_bytes),
        gauge(
            "pgraft_disk_free_bytes",
            "Free space on the disk with the data directory",
            files.free_bytes,
        ),
        gauge(
            "pgraft_disk_size_bytes",
            "Size of the disk with the data directory",
            files.disk_bytes,
        ),
    ]
}

fn of_machines(gathered: &Gathered) -> Vec<Metric> {
    let samples = |value: &dyn Fn(&Machine) -> Value| {
        let sample = |one| {
            let one: &Machine = one;
            (vec![("machine", one.name.clone())], value(one))
        };
        gathered.machines.iter().map(sample).collect()
    };
    vec![
        Metric {
            name: "pgraft_machine_rows",
            help: "Rows of a state machine",
            samples: samples(&|one| number(one.rows)),
        },
        Metric {
            name: "pgraft_machine_data_bytes",
            help: "Size of the keys and values of a state machine's rows",
            samples: samples(&|one| number(one.bytes)),
        },
        Metric {
            name: "pgraft_machine_migrating",
            help: "1 while the data of a state machine is converted for another version",
            samples: samples(&|one| number(one.state == "migrating")),
        },
        Metric {
            name: "pgraft_machine_copy_bytes",
            help: "Size of the old rows that an upgrade of a state machine has kept",
            samples: samples(&|one| number(one.copy_bytes)),
        },
        Metric {
            name: "pgraft_machine_timer_timestamp_seconds",
            help: "Time of a state machine's timer; 0 if it is off",
            samples: samples(&|one| number(one.timer_ms.unwrap_or(0).div_ceil(1000))),
        },
        Metric {
            name: "pgraft_machine_timer_failed",
            help: "1 if the last wake-up of a state machine has failed",
            samples: samples(&|one| number(one.timer_failed_ms.is_some())),
        },
    ]
}

fn of_process(process: &Process) -> Vec<Metric> {
    let mut all = vec![
        Metric {
            name: "process_cpu_seconds_total",
            help: "Processor time used by the process",
            samples: vec![(Vec::new(), Value::Counter(process.cpu_seconds))],
        },
        gauge(
            "process_resident_memory_bytes",
            "Memory used by the process",
            process.resident_bytes,
        ),
        gauge(
            "process_virtual_memory_bytes",
            "Address space of the process",
            process.virtual_bytes,
        ),
        gauge("process_open_fds", "Open file descriptors", process.open_files),
        Metric {
            name: "process_start_time_seconds",
            help: "When the process started, as Unix time",
            samples: vec![(Vec::new(), Value::Gauge(process.started))],
        },
    ];
    all.extend(
        process
            .open_files_max
            .map(|max| gauge("process_max_fds", "Maximum number of open file descriptors", max)),
    );
    all
}

/// A number or a truth value as a gauge.
fn number(value: impl Into<Number>) -> Value {
    Value::Gauge(value.into().0)
}

struct Number(f64);

impl From<u64> for Number {
    fn from(value: u64) -> Number {
        Number(value as f64)
    }
}

impl From<bool> for Number {
    fn from(value: bool) -> Number {
        Number(f64::from(u8::from(value)))
    }
}

fn gauge(name: &'static str, help: &'static str, value: impl Into<Number>) -> Metric {
    Metric { name, help, samples: vec![(Vec::new(), number(value))] }
}

fn counter(name: &'static str, help: &'static str, value: u64) -> Metric {
    Metric { name, help, samples: vec![(Vec::new(), Value::Counter(value as f64))] }
}

fn histogram(name: &'static str, help: &'static str, value: Durations) -> Metric {
    Metric { name, help, samples: vec![(Vec::new(), Value::Histogram(value))] }
}

/// Passes the metrics to the library.
#[derive(Debug)]
struct Metrics(Vec<Metric>);

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Metric { name, help, samples } in &self.0 {
            let Some((_, first)) = samples.first() else { continue };
            // The library adds the ending of counters by itself.
            let name = match first {
                Value::Counter(_) => name.strip_suffix("_total").unwrap_or(name),
                _ => name,
            };
            let mut family = encoder.encode_descriptor(name, help, None, first.kind())?;
            for (labels, value) in samples {
                if labels.is_empty() {
                    value.encode(&mut family)?;
                } else {
                    value.encode(&mut family.encode_family(labels)?)?;
                }
            }
        }
        Ok(())
    }
}

impl Value {
    fn kind(self) -> MetricType {
        match self {
            Value::Gauge(_) => MetricType::Gauge,
            Value::Counter(_) => MetricType::Counter,
            Value::Histogram(_) => MetricType::Histogram,
        }
    }

    fn encode(self, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match self {
            // Whole numbers are written without a fraction, so that scripts can search for
            // `etcd_server_is_leader 1`.
            Value::Gauge(value) if value.fract() == 0.0 => encoder.encode_gauge(&(value as i64)),
            Value::Gauge(value) => encoder.encode_gauge(&value),
            Value::Counter(value) if value.fract() == 0.0 => {
                encoder.encode_counter::<NoLabelSet, _, f64>(&(value as u64), None)
            }
            Value::Counter(value) => encoder.encode_counter::<NoLabelSet, _, f64>(&value, None),
            Value::Histogram(took) => encoder.encode_histogram::<NoLabelSet>(
                took.sum_seconds(),
                took.count(),
                &took.buckets(),
                None,
            ),
        }
    }
}
