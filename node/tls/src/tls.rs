//! The certificates of this node, and the connections that use them.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificate::Proof;
use crate::explain::{VERSION_1, of_certificate};
use crate::files::{Contents, OWN, malformed, provider};
use crate::validity::{self, Audience, date};
use crate::verifier::AnyAddress;
use crate::{Certificate, Error, Files, etcd_configs};

/// An encrypted connection, of the side that accepted it or of the side that connected.
pub type TlsStream<S> = tokio_rustls::TlsStream<S>;

/// The certificates of this node. Clones share them, so a reload affects all clones.
#[derive(Clone)]
pub struct Tls {
    files: Arc<Files>,
    loaded: Arc<RwLock<Loaded>>,
}

struct Loaded {
    contents: Contents,
    own: Certificate,
    /// The certificate for connections to other nodes. Usually it equals `own`.
    outgoing: Certificate,
    expiry_for_nodes: i64,
    expiry_for_clients: i64,
    /// For connections from other nodes.
    nodes: Arc<ServerConfig>,
    /// For connections from clients of other programs.
    clients: Arc<ServerConfig>,
    connect: Arc<ClientConfig>,
    verifiers: Verifiers,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Tls {
    /// Reads the files. An expired certificate is no error here: see [`Tls::check_dates`].
    ///
    /// # Errors
    /// [`Error`], when a file cannot be read, or is not what it should be.
    pub fn load(files: Files) -> Result<Tls, Error> {
        let loaded = Loaded::of(&files, files.read()?)?;
        Ok(Tls { files: Arc::new(files), loaded: Arc::new(RwLock::new(loaded)) })
    }

    /// Reads the files again. Returns whether their content has changed. Open connections continue
    /// with the previous certificates.
    ///
    /// # Errors
    /// Like [`Tls::load`] and [`Tls::check_dates`]. The previous certificates then stay in use.
    pub fn reload(&self) -> Result<bool, Error> {
        let contents = self.files.read()?;
        if self.with(|loaded| loaded.contents == contents) {
            return Ok(false);
        }
        let loaded = Loaded::of(&self.files, contents)?;
        if !self.with(|old| old.shows_same(&loaded)) {
            loaded.check_dates(&self.files)?;
        }
        *self.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(true)
    }

    /// Checks that our certificates and their intermediate authorities are valid now.
    ///
    /// # Errors
    /// [`Error::Refused`].
    pub fn check_dates(&self) -> Result<(), Error> {
        self.with(|loaded| loaded.check_dates(&self.files))
    }

    /// Checks that these certificates may replace those `in_use` between nodes. `name` is that of
    /// this node.
    ///
    /// # Errors
    /// [`Error::Refused`], when a node with our authorities would refuse them. If it would also
    /// refuse those in use, the other nodes may trust more, so only the name and the dates count.
    pub fn check_replaces(&self, in_use: &Tls, name: &str) -> Result<(), Error> {
        if !self.with(|new| in_use.with(|old| old.shows_same(new))) {
            self.check_dates()?;
        }
        let refused = |reason| Err(Error::Refused { file: self.files.cert_file.clone(), reason });
        if self.files.etcd_rules.is_none() && !self.certificate().has_name(name) {
            return refused(format!("is not for {name}; copy the files of this node"));
        }
        match self.with(Loaded::verify_own) {
            Ok(()) => Ok(()),
            Err(_) if in_use.with(Loaded::verify_own).is_err() => Ok(()),
            Err(rustls::Error::InvalidCertificate(why)) => refused(of_certificate(&why)),
            Err(other) => refused(format!("is not valid: {other}")),
        }
    }

    /// The time after which the other side refuses new connections, in seconds since 1970: the
    /// earliest expiry in our chains.
    pub fn expires(&self, audience: Audience) -> i64 {
        self.with(|loaded| match audience {
            Audience::Nodes => loaded.expiry_for_nodes,
            Audience::Clients => loaded.expiry_for_clients,
        })
    }

    /// Whether the files have changed since they were loaded.
    ///
    /// # Errors
    /// [`Error`], when a file cannot be read.
    pub fn is_outdated(&self) -> Result<bool, Error> {
        let contents = self.files.read()?;
        Ok(self.with(|loaded| loaded.contents != contents))
    }

    /// Whether both were loaded from files with the same content.
    pub fn has_same_files(&self, other: &Tls) -> bool {
        self.with(|own| other.with(|others| own.contents == others.contents))
    }

    /// Our own certificate: its names, and when it expires.
    pub fn certificate(&self) -> Certificate {
        self.with(|loaded| loaded.own.clone())
    }

    /// The files in use.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Accepts connections from clients of other programs, with TLS 1.2 or 1.3. A client needs a
    /// certificate only if `client_cert_auth` is set; [`Tls::peer_certificate`] returns it.
    ///
    /// `protocols` are the names for ALPN, for example `h2`; empty for none. Ask for a new acceptor
    /// for each connection, so that it uses the current certificates.
    pub fn acceptor(&self, protocols: &[&str]) -> TlsAcceptor {
        let config = self.with(|loaded| Arc::clone(&loaded.clients));
        if protocols.is_empty() {
            return config.into();
        }
        let mut config = (*config).clone();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        Arc::new(config).into()
    }

    /// Accepts a connection from another node. Its certificate was signed by a trusted authority;
    /// the caller must compare the names in it.
    ///
    /// # Errors
    /// When the handshake fails. The caller must set a timeout.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(TlsStream<S>, Certificate)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let acceptor = TlsAcceptor::from(self.with(|loaded| Arc::clone(&loaded.nodes)));
        let stream = TlsStream::from(acceptor.accept(stream).await?);
        with_certificate(stream, self.proof(true))
    }

    /// Encrypts a connection to another node. Its certificate was signed by a trusted authority;
    /// the caller must compare the names in it. The address of the node is not checked.
    ///
    /// # Errors
    /// When the handshake fails. With TLS 1.3, a refusal by the other side appears only at the
    /// first read. The caller must set a timeout.
    pub async fn connect<S>(&self, stream: S) -> io::Result<(TlsStream<S>, Certificate)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let connector = TlsConnector::from(self.with(|loaded| Arc::clone(&loaded.connect)));
        let stream = TlsStream::from(connector.connect(unused_name(), stream).await?);
        with_certificate(stream, self.proof(false))
    }

    /// Whether an open connection with this certificate may continue. Its expiry does not matter.
    /// It comes from [`Tls::accept`] if it `is_inbound`, and otherwise from [`Tls::connect`].
    pub fn still_trusts(&self, certificate: &Certificate, is_inbound: bool) -> bool {
        self.with(|loaded| loaded.verify(certificate, is_inbound)).is_ok()
    }

    /// The certificate of the other side, if it has sent one.
    pub fn peer_certificate<S>(stream: &TlsStream<S>) -> Option<Certificate> {
        let (_, connection) = stream.get_ref();
        let first = connection.peer_certificates()?.first()?;
        Certificate::parse(first).ok()
    }

    fn proof(&self, is_inbound: bool) -> Proof {
        match &self.files.etcd_rules {
            None => Proof::Name,
            Some(it) if it.accepts_anybody || (is_inbound && it.skips_addresses) => Proof::Nothing,
            Some(it) if is_inbound && it.outgoing.is_some() => Proof::AddressIfAny,
            Some(_) => Proof::Address,
        }
    }

    fn with<T>(&self, read: impl FnOnce(&Loaded) -> T) -> T {
        read(&self.loaded.read().unwrap_or_else(PoisonError::into_inner))
    }
}

fn now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

/// TLS does not send a name that is an IP address, and `AnyAddress` ignores the name.
fn unused_name() -> ServerName<'static> {
    ServerName::from(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED))
}

fn with_certificate<S>(
    stream: TlsStream<S>,
    proof: Proof,
) -> io::Result<(TlsStream<S>, Certificate)> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    match Tls::peer_certificate(&stream) {
        Some(certificate) => Ok((stream, Certificate { proof, chain, ..certificate })),
        None => Err(io::Error::new(io::ErrorKind::InvalidData, "unreadable certificate")),
    }
}

impl Loaded {
    /// An expired certificate that stays must not prevent the removal of an authority.
    fn shows_same(&self, other: &Loaded) -> bool {
        self.contents.own == other.contents.own && self.contents.outgoing == other.contents.outgoing
    }

    fn check_dates(&self, files: &Files) -> Result<(), Error> {
        let (from, to) = (self.own.valid_from.max(self.outgoing.valid_from), self.expiry_for_nodes);
        let reason = match now() {
            now if now < from => of_certificate(&CertificateError::NotValidYet),
            now if now >= to => format!("has expired on {}; run `pgraft cert renew`", date(to)),
            _ => return Ok(()),
        };
        Err(Error::Refused { file: files.cert_file.clone(), reason })
    }

    fn verify_own(&self) -> Result<(), rustls::Error> {
        self.verify(&self.own, false).and_then(|()| self.verify(&self.outgoing, true))
    }

    /// Succeeds if our authorities accept the chain now, or would have until a part of it expired.
    fn verify(&self, certificate: &Certificate, is_inbound: bool) -> Result<(), rustls::Error> {
        let ((of_servers, of_clients), chain) = (&self.verifiers, &certificate.chain);
        let (first, rest) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let verify_at = |seconds: i64| {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds.max(0).unsigned_abs()));
            match is_inbound {
                true => of_clients.verify_client_cert(first, rest, at).map(drop),
                false => {
                    of_servers.verify_server_cert(first, rest, &unused_name(), &[], at).map(drop)
                }
            }
        };
        verify_at(now()).or_else(|error| {
            let parts = validity::parsed(chain);
            let mut past = parts.iter().map(validity::end_of).filter(|end| *end < now());
            if past.any(|end| verify_at(end).is_ok()) { Ok(()) } else { Err(error) }
        })
    }

    fn of(files: &Files, contents: Contents) -> Result<Loaded, Error> {
        let provider = Arc::new(provider());
        let (of_servers, of_clients) = verifiers(files, &contents, &provider)?;
        let (key, own) = contents.own.load(&provider)?;
        let unusable = |reason: String| malformed(&files.cert_file, &reason, OWN);
        if own.is_version_1 && files.etcd_rules.is_none() {
            return Err(unusable(format!("the certificate {VERSION_1}")));
        }
        let outgoing = contents.outgoing.as_ref().map(|it| it.load(&provider)).transpose()?;
        let (outgoing_key, outgoing) = outgoing.unwrap_or_else(|| (Arc::clone(&key), own.clone()));
        let trusted = files.trusted(&contents)?;
        let expiry = |of: &Certificate, audience| validity::expiry(&of.chain, &trusted, audience);
        let expiry_for_nodes =
            expiry(&own, Audience::Nodes).min(expiry(&outgoing, Audience::Nodes));
        let expiry_for_clients = expiry(&own, Audience::Clients);

        let connect = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| unusable(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&of_servers));
        let mut connect = connect.with_client_cert_resolver(outgoing_key);
        connect.resumption = Resumption::disabled();

        let nodes = server(&provider, &[&TLS13], Some(&of_clients), &key).map_err(unusable)?;
        let needed = files.client_cert_auth.then_some(&of_clients);
        // Like etcd. Programs with OpenSSL 1.0 or Java 8 do not support TLS 1.3.
        let rules = files.etcd_rules.clone().unwrap_or_default();
        let (provider, versions) = etcd_configs::for_clients(&rules, (*provider).clone());
        let clients = server(&Arc::new(provider), &versions, needed, &key).map_err(unusable)?;
        let (nodes, clients) = (Arc::new(nodes), Arc::new(clients));
        let (connect, verifiers) = (Arc::new(connect), (of_servers, of_clients));
        Ok(Loaded {
            contents,
            own,
            outgoing,
            expiry_for_nodes,
            expiry_for_clients,
            nodes,
            clients,
            connect,
            verifiers,
        })
    }
}

type Verifiers = (Arc<dyn ServerCertVerifier>, Arc<dyn ClientCertVerifier>);

fn verifiers(
    files: &Files,
    contents: &Contents,
    provider: &Arc<CryptoProvider>,
) -> Result<Verifiers, Error> {
    if let Some(rules) = &files.etcd_rules {
        let (trusted, revoked) = (files.trusted(contents)?, files.revoked(contents)?);
        let both = Arc::new(etcd_configs::verifier(rules, trusted, revoked, provider));
        return Ok((Arc::clone(&both) as _, both));
    }
    let trusted = Arc::new(trusted(files, contents)?);
    let of_clients = WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider.clone());
    let of_clients = of_clients.build().expect("there is an authority");
    let algorithms = provider.signature_verification_algorithms;
    Ok((Arc::new(AnyAddress { trusted, algorithms }), of_clients))
}

/// A server that requires clients to have a certificate that `verifier` accepts. With `None`,
/// clients need no certificate.
fn server(
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    verifier: Option<&Arc<dyn ClientCertVerifier>>,
    key: &Arc<SingleCertAndKey>,
) -> Result<ServerConfig, String> {
    let config = ServerConfig::builder_with_provider(Arc::clone(provider));
    let config = config.with_protocol_versions(versions).map_err(|error| error.to_string())?;
    let config = match verifier {
        None => config.with_no_client_auth(),
        Some(verifier) => config.with_client_cert_verifier(Arc::clone(verifier)),
    };
    let mut config = config.with_cert_resolver(Arc::clone(key) as _);
    // A resumed connection would skip the check of the certificate, even after a reload.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn trusted(files: &Files, contents: &Contents) -> Result<RootCertStore, Error> {
    let mut store = RootCertStore::empty();
    for certificate in files.trusted(contents)? {
        store.add(certificate).map_err(|error| {
            let expected = "the certificate of an authority (`pgraft cert init` makes one)";
            malformed(&files.trusted_ca_file, &error.to_string(), expected)
        })?;
    }
    Ok(store)
}
