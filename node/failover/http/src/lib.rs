//! Serves `--http-address` of `pgraft run`: the health checks in `health`, Patroni's other paths in
//! `patroni`, and the metrics.
//!
//! It has a thread of its own. Each answer comes from the control socket of `pgraft run`, so no
//! health check needs the server's Raft node.
#![warn(missing_docs)]

mod health;
mod patroni;

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use pgraft_monitor::{METRICS_CONTENT_TYPE, failover, failover_metrics};
use pgraft_run_types::{config, control};
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use health::Check;

const UNAVAILABLE: StatusCode = StatusCode::SERVICE_UNAVAILABLE;
const SILENT: &str = "pgraft run is starting, or does not answer";
/// The limit for open connections, so that clients leave file descriptors for the replication.
const CONNECTIONS_MAX: usize = 256;
/// A connection carries one request, and is closed after this time.
const CONNECTION_TIME: Duration = Duration::from_secs(5);
/// Threads that wait for the control socket.
const THREADS_MAX: usize = 8;
/// Longest head of a request.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers until the program ends. `data_dir` is the data directory of the node.
///
/// # Errors
/// If the thread or its runtime cannot be started.
pub fn serve(listener: std::net::TcpListener, data_dir: PathBuf) -> io::Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.max_blocking_threads(THREADS_MAX).enable_all().build()?;
    listener.set_nonblocking(true)?;
    let listener = runtime.block_on(async { TcpListener::from_std(listener) })?;
    let work = move || runtime.block_on(accept(listener, data_dir.into()));
    std::thread::Builder::new().name("pgraft-http".to_owned()).spawn(work).map(drop)
}

async fn accept(listener: TcpListener, data_dir: Arc<Path>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let data_dir = Arc::clone(&data_dir);
        tokio::spawn(async move {
            let _answered_or_gone =
                timeout(CONNECTION_TIME, serve_connection(stream, &data_dir)).await;
            drop(permit);
        });
    }
}

/// For `option httpchk OPTIONS/master`, without a space, HAProxy sends `OPTIONS OPTIONS/master`.
/// Patroni accepts this, so many configurations have it.
fn correct_request_line(request_line: Vec<u8>) -> Vec<u8> {
    let starts = ["OPTIONS OPTIONS/", "OPTIONS GET/", "OPTIONS HEAD/"];
    match starts.iter().find_map(|start| request_line.strip_prefix(start.as_bytes())) {
        Some(rest) => [b"OPTIONS /".as_slice(), rest].concat(),
        None => request_line,
    }
}

/// Serves one request. It reads the first line itself, to correct it before hyper parses it.
async fn serve_connection(stream: TcpStream, data_dir: &Path) -> io::Result<()> {
    let (reader, writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    let mut line = Vec::new();
    (&mut reader).take(REQUEST_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
    let stream = tokio::io::join(io::Cursor::new(correct_request_line(line)).chain(reader), writer);
    let service = service_fn(|request: Request<_>| async move {
        let (head, _) = request.into_parts();
        Ok::<_, Infallible>(answer(&head.method, &head.uri, data_dir).await)
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).half_close(true).max_buf_size(REQUEST_BYTES_MAX);
    builder.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}

async fn answer(method: &Method, uri: &Uri, data_dir: &Path) -> Response<String> {
    let mut response = match *method {
        Method::GET | Method::HEAD => get(uri, data_dir).await,
        Method::OPTIONS => get(uri, data_dir).await.map(|_| String::new()),
        _ => error(StatusCode::METHOD_NOT_ALLOWED, "use `pgraft failover` for changes"),
    };
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS"));
    response
}

async fn get(uri: &Uri, data_dir: &Path) -> Response<String> {
    let path = uri.path().trim_end_matches('/');
    let check = match Check::parse(path, uri.query().unwrap_or_default()) {
        Ok(None) if ["/cluster", "/config", "/history"].contains(&path) => {
            let body = cluster_json(path, data_dir).await;
            return body
                .map_or_else(|| error(UNAVAILABLE, SILENT), |it| as_json(StatusCode::OK, &it));
        }
        Ok(None) if !["/metrics", "/patroni"].contains(&path) => {
            let paths = "the paths are /primary, /replica, /sync, /async, /read-only, \
                         /read-only-sync, /health, /liveness, /readiness, /metrics, /patroni, \
                         /cluster, /config and /history";
            return error(StatusCode::NOT_FOUND, paths);
        }
        Ok(check) => check,
        Err(why) => return error(UNAVAILABLE, &why),
    };
    // What remains is a health check, `/patroni` or `/metrics`. These need only this server, which
    // is the only one in the answer to `Own`.
    let overview = failover::ask(data_dir, control::Request::Own).await;
    let Some((overview, own)) = overview.as_ref().and_then(|it| Some((it, it.servers.first()?)))
    else {
        return error(UNAVAILABLE, SILENT);
    };
    match check {
        Some(check) => {
            let status = if check.passes(own) { StatusCode::OK } else { UNAVAILABLE };
            as_json(status, &patroni::health(overview, own))
        }
        None if path == "/patroni" => as_json(StatusCode::OK, &patroni::server(overview, own)),
        None => response(StatusCode::OK, METRICS_CONTENT_TYPE, failover_metrics(overview)),
    }
}

/// The body for `/cluster`, `/config` or `/history`. Returns `None` without a usable answer.
async fn cluster_json(path: &str, data_dir: &Path) -> Option<Value> {
    // These ask the node or the other servers, and must leave threads for the health checks.
    static PERMITS: Semaphore = Semaphore::const_new(THREADS_MAX / 2);
    let request = match path {
        "/cluster" => control::Request::Servers,
        "/config" => control::Request::Config(config::ConfigRequest::Show),
        _ => control::Request::History,
    };
    let permit = PERMITS.acquire().await;
    let data_dir = data_dir.to_owned();
    // The closure owns the permit, because its thread stays busy even if the client leaves.
    let ask = move || {
        let _permit = permit;
        control::ask(&data_dir, &request, CONNECTION_TIME / 2)
    };
    Some(match tokio::task::spawn_blocking(ask).await.ok()?.ok()? {
        control::Response::Servers(overview) => patroni::cluster(&overview),
        control::Response::Data(it) if path == "/config" => patroni::config(&from_value(it).ok()?),
        control::Response::Data(it) => patroni::history(&from_value::<Vec<_>>(it).ok()?),
        _ => return None,
    })
}

fn error(status: StatusCode, why: &str) -> Response<String> {
    as_json(status, &json!({ "error": why }))
}

fn as_json(status: StatusCode, body: &Value) -> Response<String> {
    response(status, "application/json", format!("{body}\n"))
}

fn response(status: StatusCode, kind: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use pgraft_run_types::status::{HealthStatus, WalStatus};

    use pgraft_failover::Epoch;

    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::SocketAddr;
    use std::os::unix::net::UnixListener;

    use pgraft_run_types::status::{Overview, Role, ServerStatus};

    use super::*;

    fn start(data_dir: &Path) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        serve(listener, data_dir.to_owned()).unwrap();
        address
    }

    fn control_socket(data_dir: &Path) -> UnixListener {
        std::fs::create_dir(data_dir.join(control::FOLDER)).unwrap();
        UnixListener::bind(control::socket_in(data_dir)).unwrap()
    }

    /// Answers as an open standby.
    fn answer_as_standby(socket: &UnixListener) {
        let role = Role::Standby;
        let lag_bytes = Some(2048);
        let name = "b".to_owned();
        let open = true;
        let fit = true;
        let own = ServerStatus {
            name,
            role,
            open,
            health: HealthStatus { fit, ..HealthStatus::default() },
            wal: WalStatus { lag_bytes, ..WalStatus::default() },
            ..ServerStatus::default()
        };
        let overview = Overview { epoch: Epoch(3), servers: vec![own], ..Overview::default() };
        let response = json!(control::Response::Servers(overview));
        for mut stream in socket.incoming().map(Result::unwrap) {
            let request = BufReader::new(&stream).lines().next().unwrap().unwrap();
            assert_eq!(request, "\"own\"");
            writeln!(stream, "{response}").unwrap();
        }
    }

    /// The status and the body.
    fn send(address: SocketAddr, request: &str) -> (u16, String) {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        write!(stream, "{request}\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head[9..12].parse().unwrap(), body.to_owned())
    }

    #[test]
    fn each_method_gets_the_status_and_only_get_a_body() {
        let folder = tempfile::tempdir().unwrap();
        let address = start(folder.path());
        let socket = control_socket(folder.path());
        std::thread::spawn(move || answer_as_standby(&socket));
        // A client that sends nothing must not block the others.
        let _silent_client = std::net::TcpStream::connect(address).unwrap();
        for (path, status, text) in [
            ("/replica", 200, r#""role":"standby""#),
            ("/replica?lag=2kB", 200, r#""lag_bytes":2048"#),
            ("/replica?lag=1kB", 503, r#""lag_bytes":2048"#),
            ("/replica?lag=much", 503, "is not a size"),
            ("/", 503, r#""name":"b""#),
            ("/patroni", 200, r#""role":"replica""#),
            ("/replica", 200, r#""replication_state":"streaming""#),
            ("/metrics", 200, "\npatroni_postgres_streaming{scope=\"pgraft\",name=\"b\"} 1\n"),
            ("/restart", 404, "/primary, /replica"),
            ("/metrics", 200, "\npgraft_failover_epoch 3\n"),
        ] {
            let (found, body) = send(address, &format!("GET {path} HTTP/1.1\r\nHost: b"));
            assert!(found == status && body.contains(text), "{path}: {found} {body}");
            for method in ["HEAD", "OPTIONS"] {
                let answer = send(address, &format!("{method} {path} HTTP/1.0"));
                assert_eq!(answer, (status, String::new()), "{method} {path}");
            }
        }
        assert_eq!(send(address, "OPTIONS OPTIONS/replica HTTP/1.0").0, 200);
        assert_eq!(send(address, "OPTIONS GET/master HTTP/1.0").0, 503);
        assert_eq!(send(address, "POST /switchover HTTP/1.0").0, 405);
        assert_eq!(send(address, "no request at all").0, 400);
    }

    #[test]
    fn no_check_passes_without_an_answer_of_the_control_socket() {
        let folder = tempfile::tempdir().unwrap();
        let address = start(folder.path());
        assert_eq!(send(address, "GET /liveness HTTP/1.0").0, 503);
        // Now the socket exists, but nobody accepts its connections.
        let _frozen = control_socket(folder.path());
        let (status, body) = send(address, "GET /liveness HTTP/1.0");
        assert!(status == 503 && body.contains("does not answer"), "{status} {body}");
    }
}
