//! Reads from a running etcd. Only its snapshot has the passwords, so that is tried first.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use hyper_util::rt::TokioIo;
use pgraft_etcd::proto::etcdserverpb::auth_client::AuthClient;
use pgraft_etcd::proto::etcdserverpb::kv_client::KvClient;
use pgraft_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use pgraft_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pgraft_etcd::proto::etcdserverpb::{
    AuthenticateRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse, SnapshotRequest,
};
use pgraft_etcd::proto::mvccpb::KeyValue;
use pgraft_tls::{EtcdClient, system_authorities};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use super::bolt;
use super::progress::Progress;
use super::snapshot::Snapshot;
use super::source::{Source, Summary};
use crate::Error;

/// Keys that are read at once, and the largest response with them.
const PAGE_KEYS: i64 = 500;
const RESPONSE_BYTES_MAX: usize = 1 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that is silent for this long is checked.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// The flags of `etcdctl`.
#[derive(Debug, Args)]
pub(super) struct Login {
    /// Authorities that have signed the certificate of etcd. Default: those of the system.
    #[arg(long, env = "ETCDCTL_CACERT", value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Certificate to show to etcd.
    #[arg(long, env = "ETCDCTL_CERT", value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of that certificate.
    #[arg(long, env = "ETCDCTL_KEY", value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Accept any certificate of etcd.
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = pgraft_node::settings::units::switch)]
    insecure_skip_tls_verify: Option<bool>,
    /// User of etcd, as NAME or NAME:PASSWORD. Only one with the role root can copy the users.
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true)]
    user: Option<String>,
    /// Password of that user.
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true, requires = "user")]
    password: Option<String>,
}

pub(super) struct Server {
    url: String,
    runtime: Runtime,
    channel: Channel,
    token: Option<AsciiMetadataValue>,
}

/// The answers to requests for ranges, if the server gives no snapshot.
struct Ranges<'a>(&'a Server, Summary);

/// An error with all its causes. tonic's own text is only "transport error".
fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    let last = std::iter::successors(Some(error), |it| it.source()).last().unwrap_or(error);
    last.to_string()
}

impl Login {
    async fn connect(&self, url: &str) -> Result<Channel, String> {
        let has_files = self.cacert.is_some() || self.cert.is_some();
        let usual = if has_files { "https" } else { "http" };
        let (scheme, address) = url.split_once("://").unwrap_or((usual, url));
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|_| "this is neither a URL nor a file")?;
        let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL);
        let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT);
        match &*scheme.to_ascii_lowercase() {
            "http" => return endpoint.connect().await.map_err(|error| with_causes(&error)),
            "https" => {}
            _ => return Err("use http:// or https://".to_owned()),
        }
        let trusted = self.cacert.clone().unwrap_or_else(system_authorities);
        let trusted = Some(&*trusted).filter(|_| self.insecure_skip_tls_verify != Some(true));
        let tls = EtcdClient::new(trusted, self.cert.as_deref().zip(self.key.as_deref()));
        let tls = tls.map_err(|error| error.to_string())?;
        let dial = tower::service_fn(move |uri: axum::http::Uri| {
            let tls = tls.clone();
            async move {
                let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
                let stream = TcpStream::connect((host, uri.port_u16().unwrap_or(443))).await?;
                tls.connect(host, stream).await.map(TokioIo::new)
            }
        });
        let connected = endpoint.connect_with_connector(dial).await;
        connected
            .map_err(|error| format!("{}; check --cacert, --cert and --key", with_causes(&error)))
    }

    fn credentials(&self) -> Result<Option<AuthenticateRequest>, Error> {
        let Some(user) = &self.user else { return Ok(None) };
        let given = self.password.as_deref().map(|password| (&**user, password));
        let (name, password) = given.or_else(|| user.split_once(':')).ok_or_else(|| {
            Error::Other(format!("{user} needs a password; set --password or ETCDCTL_PASSWORD"))
        })?;
        Ok(Some(AuthenticateRequest { name: name.to_owned(), password: password.to_owned() }))
    }
}

impl Server {
    /// Connects to the first of the URLs that answers, and logs in.
    pub(super) fn connect(urls: &str, login: &Login) -> Result<Server, Error> {
        let credentials = login.credentials()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Error::Other(error.to_string()))?;
        let mut errors = Vec::new();
        let connected = urls.split(',').map(str::trim).find_map(|url| {
            let channel = runtime.block_on(login.connect(url));
            channel
                .map(|it| (url.to_owned(), it))
                .map_err(|why| errors.push(format!("{url}: {why}")))
                .ok()
        });
        let (url, channel) = connected.ok_or_else(|| Error::Other(errors.join("\n")))?;
        let mut server = Server { url, runtime, channel, token: None };
        if let Some(credentials) = credentials {
            let mut auth = AuthClient::new(server.channel.clone());
            match server.runtime.block_on(auth.authenticate(credentials)) {
                Ok(answer) => server.token = answer.get_ref().token.parse().ok(),
                Err(status) if status.message().ends_with("authentication is not enabled") => {}
                Err(status) => return Err(server.failed(&status)),
            }
        }
        Ok(server)
    }

    /// The current revision.
    pub(super) fn revision(&self) -> Result<i64, Error> {
        let probe = RangeRequest { key: vec![0], count_only: true, ..RangeRequest::default() };
        Ok(self.range(probe)?.header.map_or(0, |header| header.revision))
    }

    pub(super) fn source(&self) -> Result<Box<dyn Source + '_>, Error> {
        // This read also waits until the member has the newest data.
        let revision = self.revision()?;
        let why = match self.runtime.block_on(self.download())? {
            Ok(file) => return Ok(Box::new(Snapshot::read(&self.url, Ok(file))?)),
            Err(why) => why,
        };
        eprintln!("Users and roles are not copied, because {} gives no snapshot: {why}", self.url);
        let mut ranges = Ranges(self, Summary { revision, ..Summary::default() });
        let mut leases = std::collections::BTreeMap::new();
        ranges.each_pair(&mut |pair| {
            leases.extend(Some((pair.lease, 0)).filter(|(id, _)| *id != 0));
            Ok(())
        })?;
        let mut client = LeaseClient::new(self.channel.clone());
        for (&id, ttl) in &mut leases {
            let request = self.request(LeaseTimeToLiveRequest { id, keys: false });
            *ttl = self.wait(client.lease_time_to_live(request))?.granted_ttl;
        }
        leases.retain(|_, ttl| *ttl > 0);
        ranges.1.leases = leases;
        Ok(Box::new(ranges))
    }

    /// Saves a snapshot in a temporary file, or returns why there is none.
    async fn download(&self) -> Result<Result<std::fs::File, String>, Error> {
        let unsaved = |error| Error::Other(format!("save the snapshot: {error}; set TMPDIR"));
        let (mut file, mut bytes) = (tempfile::tempfile().map_err(unsaved)?, 0);
        let mut progress = Progress::begin();
        let mut client = MaintenanceClient::new(self.channel.clone());
        let mut parts =
            client.snapshot(self.request(SnapshotRequest {})).await.map(Response::into_inner);
        loop {
            let part = match &mut parts {
                Ok(parts) => parts.message().await,
                Err(status) => Err(status.clone()),
            };
            let blob = match part {
                Ok(Some(part)) => part.blob,
                Ok(None) => return Ok(Ok(file)),
                Err(status) if bytes == 0 && status.code() != Code::Unavailable => {
                    return Ok(Err(status.message().to_owned()));
                }
                Err(status) => return Err(self.failed(&status)),
            };
            if bytes == 0 && !bolt::begins(&blob) {
                return Ok(Err("it has another format than that of etcd".to_owned()));
            }
            file.write_all(&blob).map_err(unsaved)?;
            bytes += blob.len();
            progress.show(format_args!("received {} MB", bytes / 1_000_000));
        }
    }

    fn range(&self, range: RangeRequest) -> Result<RangeResponse, Error> {
        let client = KvClient::new(self.channel.clone());
        self.wait(client.max_decoding_message_size(RESPONSE_BYTES_MAX).range(self.request(range)))
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    fn wait<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Error> {
        self.runtime.block_on(call).map(Response::into_inner).map_err(|it| self.failed(&it))
    }

    fn failed(&self, status: &Status) -> Error {
        let why = match std::error::Error::source(status) {
            Some(cause) => format!("{}; check the scheme, --cert and --key", with_causes(cause)),
            None if status.message().ends_with("user name is empty") => "set --user".to_owned(),
            None => status.message().to_owned(),
        };
        Error::Other(format!("{}: {why}", self.url))
    }
}

impl Source for Ranges<'_> {
    fn summary(&self) -> &Summary {
        &self.1
    }

    fn each_pair(&self, visit: &mut dyn FnMut(KeyValue) -> Result<(), Error>) -> Result<(), Error> {
        let (key, range_end, revision) = (vec![0], vec![0], self.1.revision);
        let mut page =
            RangeRequest { key, range_end, revision, limit: PAGE_KEYS, ..Default::default() };
        loop {
            let response = self.0.range(page.clone())?;
            let last = response.kvs.last().map(|pair| pair.key.clone());
            response.kvs.into_iter().try_for_each(&mut *visit)?;
            let Some(last) = last.filter(|_| response.more) else { return Ok(()) };
            page.key = [&last[..], &[0]].concat();
        }
    }
}
