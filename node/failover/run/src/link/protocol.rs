//! The protocol between two *gates*, the replication proxies of the servers: its messages, and both
//! sides of the handshake. Messages are lines of JSON. A connection begins with a [`Hello`] and its
//! [`Reply`]; what follows depends on the [`Purpose`].
//!
//! An *epoch* is the term of one primary, and a *pulse* is its heartbeat. An *era* is one database
//! of the cluster; a restore or major upgrade begins the next. The `Hub` has this server's shared
//! state, including the *keeper*, its decision logic. A *release* is a version of pgraft, named by
//! its number or its commit.
//!
//! In a *take-over*, the survivors of a disaster form a new Raft cluster. The *generation* lists a
//! cluster's take-overs. Its *rank* is their number and then the time of the last, and the higher
//! rank wins. Each handshake compares the generations. A server that hears of a higher one
//! (`Hub::on_generation`) stops serving, and joins the new cluster if that has admitted it. Until
//! it has joined, `Hub::take_over_text` is `Some`, and describes its state.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use pgraft_client::rpc::Op;
use pgraft_failover::{
    Epoch, Era, Generation, Lsn, Member, Position, ServerId, SiteChange, Timeline,
};
use pgraft_run_types::status::ServerStatus;
use pgraft_supervisor::keeper::Activity;
use pgraft_supervisor::operator::{Findings, Inquiry, TakeOverReport};
use pgraft_supervisor::slots::SlotListing;
use pgraft_supervisor::take_over::{LeftOut, LeftOutServer, first_timeline, is_other_bootstrap};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::peers::Peer;
use super::{Links, backoff};
use crate::error::{Result, fatal, retryable};
use crate::hub::Hub;
use crate::hub::take_over::KnownMembers;
use crate::postgres::wal_folder::WalFile;
use crate::postgres::wire::Parameters;
use crate::scope::with_timeout;

/// How much of a stream is read at once.
pub(crate) const PIECE_BYTES: usize = 256 << 10;
const VERSION: u32 = 1;
/// The longest message is the history, with about 40 bytes for each timeline.
const LINE_BYTES_MAX: u64 = 4 << 20;
const HELLO_LIMIT: Duration = Duration::from_secs(5);
/// How long a handshake waits for the local Raft node to tell who the sender is.
const REGISTRATION_LIMIT: Duration = Duration::from_millis(200);
/// The system closes a connection whose other side has been gone for this time.
const LOST_AFTER: Duration = Duration::from_secs(30);

#[derive(Deserialize, Serialize)]
struct Hello {
    version: u32,
    /// The system identifier of the sender's cluster.
    system: u64,
    /// The major version of its PostgreSQL.
    major: u32,
    from: ServerId,
    to: ServerId,
    purpose: Purpose,
    #[serde(default)]
    generation: Generation,
    /// The servers that take-overs have left out. Releases up to 1.2.0 do not send them.
    #[serde(default)]
    left_out: LeftOut,
    /// The timeline on which the sender's cluster was bootstrapped, which tells two clusters of one
    /// database apart. Releases up to 1.2.0 do not send it.
    #[serde(default)]
    first_timeline: Option<Timeline>,
}

impl Hello {
    fn new(hub: &Hub, links: &Links, to: ServerId, purpose: Purpose) -> Result<Hello> {
        let Some((system, from)) = hub.known_members().map(|it| it.system).zip(hub.keeper().id())
        else {
            return retryable("this server does not know its cluster yet");
        };
        let major = hub.programs.major();
        let generation = hub.generation();
        let left_out = links.left_out();
        let first_timeline = hub.last_cluster().as_ref().and_then(first_timeline);
        Ok(Hello {
            version: VERSION,
            system,
            major,
            from,
            to,
            purpose,
            generation,
            left_out,
            first_timeline,
        })
    }

    /// Whether the sender has another generation, but belongs to a cluster that was bootstrapped
    /// separately from the same database. Its take-overs do not concern this cluster.
    fn is_foreign(&self, hub: &Hub) -> bool {
        self.generation != hub.generation()
            && hub.last_cluster().is_some_and(|it| is_other_bootstrap(self.first_timeline, &it))
    }
}

/// What the server that opens a connection wants.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Purpose {
    /// The primary sends each [`FromPrimary`], and the standby each [`PulseAnswer`].
    Pulses { epoch: Epoch },
    /// PostgreSQL's protocol after the login, for the WAL receiver, whose reports confirm commits.
    Wal { epoch: Epoch },
    /// PostgreSQL's protocol after the login, for a tool.
    Tool { epoch: Epoch, parameters: Parameters },
    /// Requests read leases. While a standby holds one, commits wait for its replay, so its reads
    /// miss none of them. The standby sends `[wants_lease, replayed]`, and the primary answers
    /// `[ms, released, waiting]`: the length of the lease, the LSN up to which commits may be
    /// acknowledged, and the LSN up to which they wait only for the holders of leases.
    Reads { epoch: Epoch },
    /// Asks for [`Reply::Size`].
    Size,
    /// Asks for permission to take a base backup now. [`Reply::Wait`] refuses it.
    CopyTurn,
    /// Asks the primary to flush its WAL.
    Flush,
    /// Asks the primary to flush its WAL, after a segment switch if the WAL ends before this LSN.
    Approach(Lsn),
    /// Asks for [`Reply::Status`].
    Status,
    /// Offers the primary unarchived WAL. It names files in [`Reply::Lacking`], and the opening
    /// server sends those that it has.
    Archive,
    /// Asks a standby to replace its data directory by a base backup.
    Reinit,
    /// Asks for [`Reply::Values`].
    Values,
    /// Asks a server to pause its connection pool for a switchover. It closes this connection when
    /// that is done.
    Pause(pgraft_supervisor::pool::PrimaryTime),
    /// Asks a question for an operator's command, such as a restore. [`Reply::Findings`] answers
    /// it.
    Era(Inquiry),
    /// Gives a delayed standby a command about its replay. [`Reply::Done`] answers it.
    Delay(pgraft_run_types::delay::DelayRequest),
    /// Asks for [`Reply::TakeOverReport`].
    #[serde(rename = "legacy")]
    TakeOverReport,
    /// Asks a server to found the cluster of this take-over.
    Found(SiteChange),
    /// Like `Found`, but with the database of this former era. Releases up to 1.2.0 refuse it.
    FoundInEra { change: SiteChange, era: Era },
    /// Asks for all files that a server has of one WAL segment. It sends the message `true` and the
    /// raw bytes for each file, and `false` at the end.
    Segment(SegmentRequest),
}

/// A file of the WAL of the database with this system identifier.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct SegmentRequest {
    pub(crate) system: u64,
    pub(crate) start: Position,
    pub(crate) bytes: u64,
}

impl Purpose {
    /// Whether the command for a take-over needs this request.
    fn is_for_take_over(&self) -> bool {
        matches!(
            self,
            Purpose::TakeOverReport
                | Purpose::Found(_)
                | Purpose::FoundInEra { .. }
                | Purpose::Era(Inquiry::Undo(_))
                | Purpose::Era(Inquiry::Slots | Inquiry::ArchiveEnd | Inquiry::CatchUp(_))
        )
    }

    /// Whether it makes sense between servers with different databases.
    fn spans_eras(&self) -> bool {
        matches!(
            self,
            Purpose::Status
                | Purpose::Reinit
                | Purpose::Segment(_)
                | Purpose::Delay(_)
                | Purpose::Era(_)
                | Purpose::TakeOverReport
                | Purpose::Found(_)
                | Purpose::FoundInEra { .. }
        )
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Accepted,
    Refused(String),
    /// The sender of the reply has this major version.
    OtherMajor(u32),
    Size(CopySize),
    Wait(String),
    Status(Box<ServerStatus>),
    /// The files that the primary must archive, and does not have.
    Lacking(Vec<WalFile>),
    /// All settings of the server.
    Values(Vec<pgraft_run_types::config::Difference>),
    Findings(Box<Findings>),
    /// A command was carried out, with this message.
    Done(String),
    #[serde(rename = "legacy")]
    TakeOverReport(TakeOverReport),
    /// The sender of the reply belongs to this later generation.
    Replaced(Generation),
}

/// The primary's messages on a connection for [`Purpose::Pulses`].
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FromPrimary {
    /// Repeated while the promotion runs, or a restart after which it stays the primary.
    Promoting,
    /// Before the first pulse: where each earlier timeline ends.
    History(Vec<Position>),
    Pulse {
        sent_ns: u64,
        /// The end of the primary's WAL.
        end: Position,
        /// Whether it has made a checkpoint since its promotion, which `pg_rewind` needs.
        checkpointed: bool,
        /// Whether a quorum has a record of the primary's own timeline. Release 486c60c omits it.
        #[serde(default)]
        is_established: bool,
        /// How far the WAL archive is complete, if there is one.
        archived: Option<Position>,
        /// Whether the standby should connect for [`Purpose::Archive`].
        lacks_wal: bool,
        /// Whether its archiver works, as far as it knows.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        archives: bool,
        #[serde(flatten)]
        slots: Option<SlotListing>,
        /// The port of PostgreSQL, while it takes new transactions.
        #[serde(default)]
        serves_at: Option<u16>,
        /// The codes of the primary's defects, such as a missing library, which the standby
        /// compares with its own. `None` unless the primary serves and knows them.
        #[serde(default)]
        defects: Option<BTreeSet<u32>>,
        /// How far a quorum has its WAL.
        #[serde(default)]
        confirmed: Lsn,
        /// Whether the primary makes progress. Releases up to 1.2.0 do not send it.
        #[serde(default)]
        progress: Activity,
    },
    /// The last message: the primary refuses clients, and will do so for the rest of this epoch.
    Resigned,
}

/// The space and the folders that a base backup of the primary needs.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct CopySize {
    /// The size of the data directory without the WAL and the tablespaces.
    pub(crate) bytes: u64,
    /// The folders of the tablespaces.
    pub(crate) tablespaces: Vec<PathBuf>,
    /// For the link of each tablespace: its text, and the identity of its folder.
    #[serde(default)]
    pub(crate) links: BTreeMap<String, (PathBuf, Option<String>)>,
    /// The error of a file that the primary cannot read: outside of `pg_wal`, and inside.
    #[serde(default)]
    pub(crate) unreadable: (Option<String>, Option<String>),
}

/// A standby's answer to a pulse.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct PulseAnswer {
    /// Repeats the time in the pulse, from which the primary counts its lease.
    pub(crate) sent_ns: u64,
    pub(crate) caught_up: bool,
    /// Whether it wants [`Purpose::Pause`].
    #[serde(default)]
    pub(crate) has_pool: bool,
    /// Whether the standby knows of no problem that would keep it from being a good primary. `None`
    /// until it has checked all databases, and from releases up to 3509273.
    #[serde(default)]
    pub(crate) is_intact: Option<bool>,
    /// Whether the standby may have lost commits, and so does not count until it has caught up.
    /// Releases up to 1.1.0 do not send it.
    #[serde(default)]
    pub(crate) is_blank: bool,
    /// Whether the standby makes progress. Releases up to 1.2.0 do not send it.
    #[serde(default)]
    pub(crate) progress: Activity,
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// A connection, and its other side if that is a gate.
pub(crate) struct Link {
    pub(crate) stream: BufReader<Box<dyn Stream>>,
    peer: Option<Rc<Peer>>,
}

impl Link {
    pub(crate) fn over(stream: impl Stream + 'static) -> Link {
        Link { stream: BufReader::new(Box::new(stream)), peer: None }
    }

    /// Returns a function that reads the pause of TCP between repetitions of a lost packet.
    pub(crate) fn backoff(&self) -> impl Fn() -> Duration + use<> {
        let peer = self.peer.clone();
        move || {
            peer.as_ref()
                .and_then(|it| backoff::retransmission_timeout(&it.socket))
                .unwrap_or_default()
        }
    }

    pub(crate) async fn send(&mut self, message: &impl Serialize) -> Result<()> {
        let mut line = serde_json::to_vec(message).expect("JSON has all its types");
        line.push(b'\n');
        self.stream.write_all(&line).await?;
        Ok(self.stream.flush().await?)
    }

    /// Waits until a message begins, or the connection ends. It can be canceled without a loss.
    pub(crate) async fn readable(&mut self) {
        let _seen_by_receive = self.stream.fill_buf().await;
    }

    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let mut line = Vec::new();
        if (&mut self.stream).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? == 0 {
            return retryable("the other side has closed the connection");
        }
        serde_json::from_slice(&line)
            .or_else(|error| retryable(format!("unknown message: {error}")))
    }
}

/// Sets the TCP options. Refuses an unencrypted connection unless it is on loopback.
fn configure_socket(stream: &TcpStream, is_encrypted: bool) -> Result<()> {
    let peer = stream.peer_addr()?;
    if !is_encrypted && !peer.ip().to_canonical().is_loopback() {
        return retryable(format!("{peer} is not loopback, and this server has no certificates"));
    }
    let socket = SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(LOST_AFTER))?;
    let every = LOST_AFTER / 6;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(every).with_interval(every))?;
    backoff::limit(&socket);
    Ok(stream.set_nodelay(true)?)
}

/// Connects to the gate of a registered server. The caller must set a time limit.
pub(crate) async fn dial(
    hub: &Hub,
    links: &Links,
    to: ServerId,
    purpose: Purpose,
) -> Result<(Link, Reply)> {
    dial_timed(hub, links, to, purpose, &Cell::default()).await
}

/// Like [`dial`]. `round_trip` is set when the gate has accepted the connection. That tells a
/// server which refuses, is slow or is far away from one that may be gone.
pub(super) async fn dial_timed(
    hub: &Hub,
    links: &Links,
    to: ServerId,
    purpose: Purpose,
    round_trip: &Cell<Option<Duration>>,
) -> Result<(Link, Reply)> {
    let Some(member) = hub.member(to) else { return retryable("it has not registered yet") };
    let (mut link, peer) = connect(links, to, &member, round_trip).await?;
    link.peer = Some(links.peers.add(peer));
    if hub.keeper().is_in_other_era() && !purpose.spans_eras() {
        return retryable("this server is changing its database");
    }
    let hello @ Hello { system, major, from, .. } = Hello::new(hub, links, to, purpose)?;
    link.send(&hello).await?;
    match link.receive().await? {
        Reply::Refused(why) => retryable(why),
        Reply::Replaced(generation) => {
            // Only a registered server concludes that it is replaced. A new one may just look
            // outdated, because its node is still applying the log from before the take-over.
            if hub.member(from).is_some() {
                hub.on_generation(&generation);
            }
            retryable("it belongs to a cluster that has taken over")
        }
        // A major upgrade changes the system identifier, and this server has yet to follow it.
        Reply::OtherMajor(_) if hub.keeper().cluster().is_some_and(|it| it.system_id != system) => {
            retryable("the cluster has another database now")
        }
        Reply::OtherMajor(theirs) => fatal(format!(
            "{} runs PostgreSQL {theirs}, but this server has version {major}; name the programs \
             of version {theirs} with --bindir",
            member.name
        )),
        reply => Ok((link, reply)),
    }
}

/// Sends a `Hello` to a server that a take-over has left out, so that it learns the generation and
/// stops serving. The reply counts only as a receipt, and its content is ignored.
pub(crate) async fn tell_removed(
    hub: &Hub,
    links: &Links,
    LeftOutServer { id, member }: &LeftOutServer,
) -> Result<()> {
    let (mut link, _) = connect(links, *id, member, &Cell::default()).await?;
    link.send(&Hello::new(hub, links, *id, Purpose::Status)?).await?;
    match link.receive().await? {
        Reply::Status(_) => Ok(()),
        _ => retryable("it may not have heard"),
    }
}

/// Opens a connection, and checks that the certificate of the other side is that of `member`.
async fn connect(
    links: &Links,
    to: ServerId,
    member: &Member,
    round_trip: &Cell<Option<Duration>>,
) -> Result<(Link, Peer)> {
    let tls = links.tls();
    let reached = async {
        let addresses = links.resolver.resolve(&member.gate).await?;
        links.resolver.reach(&member.gate, &addresses).await
    };
    let reached = reached.await.or_else(|error| retryable(format!("{}: {error}", member.gate)))?;
    round_trip.set(Some(reached.round_trip));
    let stream = reached.stream;
    configure_socket(&stream, tls.is_some())?;
    let socket = SockRef::from(&stream).try_clone()?.into();
    let (link, certificate) = match &tls {
        Some(tls) => {
            // TLS would read 4 kB at a time.
            let stream = BufReader::with_capacity(PIECE_BYTES, stream);
            tls.connect(stream)
                .await
                .map(|(it, certificate)| (Link::over(it), Some(certificate)))?
        }
        None => (Link::over(stream), None),
    };
    let peer = Peer { id: to, certificate, is_inbound: false, socket };
    match peer.refusal(Some(member), tls.as_ref()) {
        Some(why) => retryable(format!("{}: {why}", member.gate)),
        None => Ok((link, peer)),
    }
}

/// Finds out which registered server has connected, and what it wants. The caller replies.
pub(crate) async fn accept_link(
    hub: &Hub,
    links: &Links,
    stream: TcpStream,
) -> Result<(Link, ServerId, Purpose)> {
    let tls = links.tls();
    configure_socket(&stream, tls.is_some())?;
    let socket = SockRef::from(&stream).try_clone()?.into();
    let greeting = async {
        let (mut link, certificate) = match tls {
            Some(tls) => tls
                .accept(stream)
                .await
                .map(|(it, certificate)| (Link::over(it), Some(certificate)))?,
            None => (Link::over(stream), None),
        };
        let hello: Hello = link.receive().await?;
        // The sender can see its registration before this server does.
        hub.wait_at_most(REGISTRATION_LIMIT, |_| hub.member(hello.from).is_some()).await;
        let peer = Peer { id: hello.from, certificate, is_inbound: true, socket };
        if brings_trusted_generation(hub, links, &hello, &peer).await {
            hub.on_generation(&hello.generation);
        }
        let Some(refusal) = refusal(hub, links, &hello, &peer) else {
            link.peer = Some(links.peers.add(peer));
            links.add_left_out(&hello.left_out);
            return Ok((link, hello.from, hello.purpose));
        };
        link.send(&refusal).await?;
        retryable(format!("{refusal:?}"))
    };
    with_timeout(HELLO_LIMIT, greeting).await
}

/// Whether the sender has another generation, and can be trusted with it. This does not require a
/// known member: since the take-over, the new cluster can have replaced all servers that this one
/// knows. So any server with a certificate of the cluster's authority is believed, unless the local
/// Raft node lists it as removed.
async fn brings_trusted_generation(hub: &Hub, links: &Links, hello: &Hello, peer: &Peer) -> bool {
    let system = hub.known_members().unwrap_or_default().system;
    let new = &hello.generation;
    // Each take-over records the system identifier of its time, which an upgrade can change later.
    let is_relevant = *new != hub.generation()
        && hello.version == VERSION
        && Some(hello.to) == hub.keeper().id()
        && (system == hello.system || new.take_overs.iter().any(|it| it.system == system));
    if !is_relevant || hello.is_foreign(hub) || !peer.is_server(links.tls().as_ref()) {
        return false;
    }
    let report = with_timeout(REGISTRATION_LIMIT, hub.node.report(Op::Status)).await;
    let members = report.iter().flat_map(|it| &it.members);
    let sender_nodes = members.filter(|it| {
        peer.certificate.iter().any(|certificate| certificate.is_of_member(&it.name, &it.address))
    });
    // A server that has joined again has several entries, and the highest id is the present one.
    let is_removed = sender_nodes.max_by_key(|it| it.id).is_some_and(|it| it.role == "gone");
    // Without the node's report, a removal cannot be ruled out, so the sender is not believed. The
    // exception is a node that a take-over has left outside of the cluster, which may not answer.
    let is_outside_cluster = hub.take_over_text().is_some();
    (report.is_ok() || is_outside_cluster) && !is_removed
}

/// The reply that rejects a connection, or `None` to accept it. If the sender is a member with a
/// later generation, this server also reacts to that take-over.
fn refusal(hub: &Hub, links: &Links, hello: &Hello, peer: &Peer) -> Option<Reply> {
    let own = &hub.options.name;
    let generation = hub.generation();
    let refused = |why| Some(Reply::Refused(why));
    let KnownMembers { system, members } = hub.known_members().unwrap_or_default();
    // The servers are *related* if they have the same system identifier. If a take-over separates
    // them, one side can have changed its identifier by a major upgrade since. It then suffices
    // that a take-over has recorded the identifier of either side.
    let mut take_overs = hello.generation.take_overs.iter().chain(&generation.take_overs);
    let spans_take_over =
        || hello.generation.rank() != generation.rank() || hub.take_over_text().is_some();
    let is_related = system == hello.system
        || (spans_take_over() && take_overs.any(|it| [system, hello.system].contains(&it.system)));
    let is_outdated = is_related && hello.generation.rank() < generation.rank();
    let tls = links.tls();
    let tls = tls.as_ref();

    if hello.version != VERSION {
        return refused(format!("{own} has version {VERSION} of the gate"));
    }
    if hello.is_foreign(hub) {
        return refused(format!(
            "{own} belongs to another cluster of this database; stop the older one's servers"
        ));
    }
    let member = if is_related { members.get(&hello.from) } else { None };
    // An outdated sender must learn that it is replaced, even if `hello.from` and `hello.to` are
    // wrong: the take-over can have removed the sender, and this server can have the address of a
    // former one. So this precedes the checks of these ids.
    if is_outdated && (peer.is_server(tls) || peer.refusal(member, tls).is_none()) {
        return Some(Reply::Replaced(generation));
    }
    if member.is_none() {
        return refused(format!(
            "{own} does not know this server; it is starting, is excluded, or has lost its \
             data_dir; see the status there"
        ));
    }
    if let Some(why) = peer.refusal(member, tls) {
        return refused(why);
    }
    if Some(hello.to) != hub.keeper().id() {
        return refused(format!("the address belongs to {own}"));
    }
    hub.on_generation(&hello.generation);
    refusal_of_purpose(hub, hello)
}

/// The reply to a verified member if this server cannot serve its purpose now.
fn refusal_of_purpose(hub: &Hub, hello: &Hello) -> Option<Reply> {
    let own = &hub.options.name;
    let refused = |why| Some(Reply::Refused(why));
    if matches!(hello.purpose, Purpose::Status) {
        return None;
    }
    if let Some(text) = hub.take_over_text() {
        // This server has not joined the new cluster yet. If the founder of that cluster is lost,
        // another take-over must follow, so the requests for one are still served.
        if hello.purpose.is_for_take_over() {
            return None;
        }
        return refused(format!("on {own}, {text}"));
    }
    if hello.generation.rank() != hub.generation().rank() {
        return refused(format!("{own} has left its cluster"));
    }
    if hello.purpose.spans_eras() {
        return None;
    }
    if hub.keeper().is_in_other_era() {
        return refused(format!("{own} is changing its database"));
    }
    (hello.major != hub.programs.major()).then(|| Reply::OtherMajor(hub.programs.major()))
}
