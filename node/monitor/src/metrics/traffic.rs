//! The metrics about the network, with etcd's names and labels.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{Labels, Metric, Value, counter};
use crate::calls::{CODES, Calls, Method};
use crate::gathered::Gathered;
use crate::report::Member;

pub(super) fn with_peers(gathered: &Gathered) -> Vec<Metric> {
    let by_id = |label: &'static str, value: &dyn Fn(&Member) -> Option<Value>| {
        let peers = gathered.report.iter().flat_map(|report| report.current_members());
        peers.filter_map(|it| Some((vec![(label, format!("{:x}", it.id))], value(it)?))).collect()
    };
    let count = |number: Option<u64>| Some(Value::Counter(number? as f64));
    vec![
        Metric {
            name: "etcd_network_peer_sent_bytes_total",
            help: "Bytes of Raft messages sent to the member with this id",
            samples: by_id("To", &|peer| count(peer.sent_bytes)),
        },
        Metric {
            name: "etcd_network_peer_received_bytes_total",
            help: "Bytes of Raft messages received from the member with this id",
            samples: by_id("From", &|peer| count(peer.received_bytes)),
        },
        Metric {
            name: "etcd_network_peer_sent_failures_total",
            help: "Raft messages that could not be sent to the member with this id",
            samples: by_id("To", &|peer| count(peer.dropped_messages)),
        },
        Metric {
            name: "etcd_network_peer_round_trip_time_seconds",
            help: "Time for a message to the member with this id and back",
            samples: by_id("To", &|it| {
                gathered.round_trips.get(&it.id).copied().map(Value::Histogram)
            }),
        },
    ]
}

pub(super) fn with_clients(calls: &Calls) -> Vec<Metric> {
    let count = |number: &AtomicU64| Value::Counter(number.load(Relaxed) as f64);
    let (mut started, mut handled, mut took) = (Vec::new(), Vec::new(), Vec::new());
    for method in calls.methods() {
        started.push((labels(&method), count(&method.started)));
        for (code, number) in CODES.iter().zip(&method.handled) {
            // A rate needs the counter before its first error. These are the errors of the node.
            if number.load(Relaxed) > 0 || ["OK", "Unavailable"].contains(code) {
                let code = vec![("grpc_code", (*code).to_owned())];
                handled.push(([code, labels(&method)].concat(), count(number)));
            }
        }
        let times = Some(method.took.read()).filter(|times| times.count() > 0);
        took.extend(times.map(|times| (labels(&method), Value::Histogram(times))));
    }
    vec![
        Metric {
            name: "grpc_server_started_total",
            help: "Calls that have begun",
            samples: started,
        },
        Metric {
            name: "grpc_server_handled_total",
            help: "Calls that have ended",
            samples: handled,
        },
        Metric { name: "grpc_server_handling_seconds", help: "Time of a call", samples: took },
        counter(
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes of the requests of gRPC",
            calls.received_bytes.load(Relaxed),
        ),
        counter(
            "etcd_network_client_grpc_sent_bytes_total",
            "Bytes of the responses of gRPC",
            calls.sent_bytes.load(Relaxed),
        ),
    ]
}

fn labels(method: &Method) -> Labels {
    ["grpc_type", "grpc_service", "grpc_method"]
        .into_iter()
        .zip(method.names.map(str::to_owned))
        .collect()
}
