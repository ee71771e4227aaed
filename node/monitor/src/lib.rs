//! Monitoring of a node over HTTP: a status page for people, and metrics for Prometheus.
//!
//! | path | content |
//! | --- | --- |
//! | `/` | the status page, `page.html`; it needs no other file and no other server |
//! | `/status.json` | what the page shows |
//! | `/metrics` | metrics, described in docs/OPERATIONS.md |
//!
//! The parts of a node record into [`Measurements`]. This costs a few atomic additions and no lock.
//! Everything else is read when somebody asks for it. This crate does not open a port: the caller
//! serves [`routes`].
//!
//! ```text
//!   threads of the node ──▶ Measurements ──▶ sampling task ──▶ history of the plots
//!                                │                                  │
//!   Node ── status ──▶ routes ◀──┴──────────────────────────────────┘
//! ```
//!
//! The sampling task and the routes run on the tokio runtime of the caller.
#![warn(missing_docs)]

mod calls;
pub mod failover;
mod gathered;
mod histogram;
mod history;
mod metrics;
mod problems;
mod report;
mod requests;
mod status;
mod system;

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use pgraft_run_types::control::Request;
use tokio::time::{MissedTickBehavior, interval};

pub use calls::{Call, Calls, Method};
use gathered::{Gathered, ask};
pub use histogram::{Durations, Histogram};
use history::{History, SAMPLE_EVERY};
pub use metrics::{CONTENT_TYPE as METRICS_CONTENT_TYPE, failover_metrics};
use report::Report;
pub use requests::{RequestKind, Requests, Running};
use status::Status;

const PAGE: &str = include_str!("page.html");
/// The page may load nothing and connect only to its own node.
const PAGE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; \
                           script-src 'unsafe-inline'; connect-src 'self'; img-src data:; \
                           base-uri 'none'; form-action 'none'";

/// The node that is monitored.
pub trait Node: Send + Sync + 'static {
    /// A status report; `None` if the node cannot answer now.
    fn report(&self, question: Question) -> impl Future<Output = Option<Report>> + Send;

    /// The machines as JSON, from this node's state; `None` if the node cannot answer now.
    fn machines(&self) -> impl Future<Output = Option<String>> + Send;
}

/// A question to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// The status report of this node.
    Status,
    /// The status report of the leader.
    LeaderStatus,
}

/// Counters that the parts of a node update.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    /// The requests of clients.
    pub requests: Arc<Requests>,
    /// The calls of clients of etcd.
    pub calls: Arc<Calls>,
    /// Write transactions of the Raft log, each with one fsync.
    pub log_write: Arc<Histogram>,
    /// Transactions that apply committed entries.
    pub apply: Arc<Histogram>,
    /// Checkpoints of the machines' data.
    pub checkpoint: Arc<Histogram>,
}

/// The state that the routes share.
struct Shared<N> {
    node: N,
    name: String,
    data_dir: PathBuf,
    measurements: Measurements,
    history: Mutex<History>,
    /// By the id of a peer. Each request for a page adds the last measured time.
    round_trips: Mutex<BTreeMap<u64, Histogram>>,
}

/// The routes for a node with this name and data directory.
///
/// # Panics
/// Outside of a tokio runtime.
pub fn routes(
    node: impl Node,
    name: String,
    data_dir: PathBuf,
    measurements: Measurements,
) -> Router {
    let (history, round_trips) = (Mutex::default(), Mutex::default());
    let shared = Arc::new(Shared { node, name, data_dir, measurements, history, round_trips });
    tokio::spawn(take_samples(Arc::downgrade(&shared)));
    Router::new()
        .route("/", get(page))
        .route("/status.json", get(status_json))
        .route("/metrics", get(prometheus))
        .with_state(shared)
}

/// Takes samples for the plots until the routes are dropped.
async fn take_samples(shared: Weak<Shared<impl Node>>) {
    let mut times = interval(SAMPLE_EVERY);
    times.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        times.tick().await;
        let Some(shared) = shared.upgrade() else { return };
        let mut history = shared.history.lock().unwrap_or_else(PoisonError::into_inner);
        history.sample(&shared.measurements);
    }
}

async fn page() -> impl IntoResponse {
    let headers =
        [(CONTENT_TYPE, "text/html; charset=utf-8"), (CONTENT_SECURITY_POLICY, PAGE_POLICY)];
    (headers, PAGE)
}

async fn status_json<N: Node>(State(shared): State<Arc<Shared<N>>>) -> Response {
    let gathered = Gathered::from(&shared, Request::Servers).await;
    let follows =
        gathered.report.as_ref().is_some_and(|own| own.leader_id != 0 && !own.is_leader());
    let leader: Option<Report> =
        if follows { ask(&shared.node, Question::LeaderStatus).await } else { None };
    let samples = shared.history.lock().unwrap_or_else(PoisonError::into_inner).samples();
    let status = Status::of(gathered, leader, samples);
    match serde_json::to_string(&status) {
        Ok(json) => ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], json)
            .into_response(),
        Err(error) => failed(&error),
    }
}

async fn prometheus<N: Node>(State(shared): State<Arc<Shared<N>>>) -> Response {
    match metrics::encode(&Gathered::from(&shared, Request::Own).await) {
        Ok(text) => ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
        Err(error) => failed(&error),
    }
}

fn failed(error: &dyn std::error::Error) -> Response {
    (StatusCode::INTERNAL_SERVER_ERROR, format!("the answer cannot be written: {error}\n"))
        .into_response()
}
