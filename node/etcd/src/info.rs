//! The version and the health checks, as plain HTTP.

use axum::Router;
use axum::extract::RawQuery;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use pgraft_kv as kv;
use serde_json::json;

use crate::api::Api;

/// The version of etcd whose API this is. Clients derive from it which methods exist.
pub const VERSION: &str = "3.5.33";
/// Its first two parts.
const CLUSTER_VERSION: &str = "3.5.0";

pub(crate) fn router(api: &Api) -> Router {
    let health = api.clone();
    Router::new()
        .route("/version", get(version))
        .route(
            "/health",
            get(async move |RawQuery(query): RawQuery| match health.check_all(query).await {
                Ok(()) => as_json(StatusCode::OK, &json!({ "health": "true", "reason": "" })),
                Err(reason) => as_json(
                    StatusCode::SERVICE_UNAVAILABLE,
                    &json!({ "health": "false", "reason": reason }),
                ),
            }),
        )
        .merge(checks(api, "/livez", &["serializable_read"]))
        .merge(checks(
            api,
            "/readyz",
            &["data_corruption", "linearizable_read", "serializable_read"],
        ))
}

/// A path that runs all these checks, and below it a path for each of them.
fn checks(api: &Api, path: &str, names: &'static [&'static str]) -> Router {
    let route = |names: &'static [&'static str]| {
        let api = api.clone();
        get(async move |RawQuery(query): RawQuery| api.run_checks(names, query).await)
    };
    let add = |router: Router, name: &'static &'static str| {
        router.route(&format!("{path}/{name}"), route(std::slice::from_ref(name)))
    };
    names.iter().fold(Router::new().route(path, route(names)), add)
}

async fn version() -> Response {
    as_json(StatusCode::OK, &json!({ "etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION }))
}

impl Api {
    /// Leaves out the checks in `exclude=NAME`. With `verbose`, lists the others.
    async fn run_checks(&self, names: &[&str], query: Option<String>) -> Response {
        let query = query.unwrap_or_default();
        let is_excluded =
            |name| query.split('&').any(|it| it.strip_prefix("exclude=") == Some(name));
        let (mut lines, mut status) = (Vec::new(), StatusCode::OK);
        for &name in names.iter().filter(|name| !is_excluded(name)) {
            // A node whose data are damaged stops, so it passes `data_corruption` if it answers.
            match self.check_health(name != "linearizable_read").await {
                Ok(()) => lines.push(format!("[+]{name} ok\n")),
                Err(why) => {
                    lines.push(format!("[-]{name} failed: {why}\n"));
                    status = StatusCode::SERVICE_UNAVAILABLE;
                }
            }
        }
        if status == StatusCode::OK {
            if !query.split('&').any(|it| it.starts_with("verbose")) {
                lines.clear();
            }
            lines.push("ok\n".to_owned());
        }
        (status, lines.concat()).into_response()
    }

    /// Checks the health, and the alarm NOSPACE unless the URL contains `exclude=NOSPACE`. With
    /// `serializable=true`, a node without a leader is healthy.
    async fn check_all(&self, query: Option<String>) -> Result<(), String> {
        let query = query.unwrap_or_default();
        let has = |parameter: &str| query.split('&').any(|part| part == parameter);
        if !has("exclude=NOSPACE") {
            let alarms = self.alarms().await.map_err(|status| status.message().to_owned())?;
            if !alarms.is_empty() {
                return Err("ALARM NOSPACE".to_owned());
            }
        }
        self.check_health(has("serializable=true")).await
    }

    /// Reads a key, which needs a leader. With `stale`, only checks that the node answers: it may
    /// still be waiting for its first data.
    pub(crate) async fn check_health(&self, stale: bool) -> Result<(), String> {
        if stale {
            return self.node.report().await.map(drop).map_err(|failure| failure.message);
        }
        let range = kv::RangeRequest { count_only: true, ..kv::RangeRequest::key("health") };
        let read = self.query("", &kv::Query::Range(range), false).await;
        read.map(|_| ()).map_err(|status| status.message().to_owned())
    }
}

pub(crate) fn as_json(status: StatusCode, body: &serde_json::Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

pub(crate) fn as_text(checked: Result<(), String>) -> Response {
    match checked {
        Ok(()) => "ok\n".into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}
