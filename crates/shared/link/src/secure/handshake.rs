//! The TLS handshake: each side presents its raw public key and proves possession of the private key.

use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;

use afield_sync::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, ServerConfig, ServerConnection, SignatureScheme,
};

use super::{Fingerprint, Identity, SecureError};

/// A connection that has completed the TLS handshake.
#[derive(Debug)]
pub struct Secured {
    /// The underlying socket, which now carries TLS records.
    pub socket: TcpStream,
    /// The fingerprint of the peer's key.
    pub peer: Fingerprint,
    /// The TLS state, including data that arrived with the end of the handshake.
    pub(super) tls: Connection,
}

/// Returns the crypto provider. AES is preferred because every supported machine has instructions for it.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but the alternative is a much larger C library"
)]
fn provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite as suite;
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            suite::TLS13_AES_128_GCM_SHA256,
            suite::TLS13_AES_256_GCM_SHA384,
            suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    })
}

/// Checks the peer's raw public key and its handshake signature.
#[derive(Debug)]
struct KeyVerifier {
    algorithms: WebPkiSupportedAlgorithms,
    /// The fingerprint that the peer's public key must have. With `None`, any key is accepted.
    expected: Option<Fingerprint>,
    /// The key that the peer presented.
    seen: Arc<Mutex<Option<Fingerprint>>>,
}

impl KeyVerifier {
    fn check_key(&self, shown: &CertificateDer<'_>) -> Result<(), Error> {
        let found =
            Fingerprint::of_peer(shown).ok_or(Error::General("a key that is not Ed25519".to_owned()))?;
        *self.seen.lock() = Some(found);
        match self.expected {
            Some(expected) if expected != found => Err(Error::General("an unexpected key".to_owned())),
            _ => Ok(()),
        }
    }

    fn verify(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(shown.as_ref());
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_key(end_entity)
            .map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for KeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_key(end_entity)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// Runs the client (home) side of the TLS handshake, failing at `deadline`. A node whose key differs from
/// `expected` is rejected before home identifies itself. With `None`, any key is accepted and the caller must
/// check it.
pub fn connect(
    socket: TcpStream,
    identity: &Identity,
    expected: Option<Fingerprint>,
    deadline: Instant,
) -> Result<Secured, SecureError> {
    ClientHandshake::new(identity, expected)?.finish(socket, deadline)
}

/// [`connect`] in steps, so that its first message can travel with the preamble.
#[derive(Debug)]
pub struct ClientHandshake {
    tls: Connection,
    expected: Option<Fingerprint>,
    seen: Arc<Mutex<Option<Fingerprint>>>,
}

impl ClientHandshake {
    pub fn new(identity: &Identity, expected: Option<Fingerprint>) -> Result<Self, SecureError> {
        let provider = provider();
        let seen = Arc::default();
        let verifier = KeyVerifier {
            algorithms: provider.signature_verification_algorithms,
            expected,
            seen: Arc::clone(&seen),
        };
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(
                &identity.key,
            ))));
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        // The name is unused: the key identifies the node.
        let name = ServerName::try_from("node.invalid").map_err(|_| Error::General("name".to_owned()))?;
        let tls = Connection::from(ClientConnection::new(Arc::new(config), name)?);
        Ok(Self { tls, expected, seen })
    }

    /// Appends the first message to `output`, for the caller to send.
    pub fn take_first(&mut self, output: &mut Vec<u8>) -> io::Result<()> {
        self.tls.write_tls(output).map(drop)
    }

    pub fn finish(self, socket: TcpStream, deadline: Instant) -> Result<Secured, SecureError> {
        let Self {
            mut tls,
            expected,
            seen,
        } = self;
        let outcome = handshake(&mut tls, &socket, deadline);
        let seen = *seen.lock();
        if let (Some(expected), Some(found)) = (expected, seen)
            && expected != found
        {
            return Err(SecureError::OtherKey { found, expected });
        }
        outcome?;
        let peer = seen.ok_or(Error::NoCertificatesPresented)?;
        Ok(Secured { socket, peer, tls })
    }
}

/// Runs the server (node) side of the TLS handshake, failing at `deadline`. Any key is accepted; the caller
/// must check it.
pub fn accept(socket: TcpStream, identity: &Identity, deadline: Instant) -> Result<Secured, SecureError> {
    let provider = provider();
    let seen = Arc::default();
    let verifier = KeyVerifier {
        algorithms: provider.signature_verification_algorithms,
        expected: None,
        seen: Arc::clone(&seen),
    };
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(
            &identity.key,
        ))));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    let mut tls = Connection::from(ServerConnection::new(Arc::new(config))?);
    handshake(&mut tls, &socket, deadline)?;
    let peer = seen.lock().ok_or(Error::NoCertificatesPresented)?;
    Ok(Secured { socket, peer, tls })
}

/// Exchanges TLS handshake messages until the handshake completes, or fails at `deadline`. rustls limits the
/// size of those messages.
fn handshake(tls: &mut Connection, mut socket: &TcpStream, deadline: Instant) -> Result<(), SecureError> {
    while tls.is_handshaking() || tls.wants_write() {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(SecureError::Timeout);
        }
        socket.set_read_timeout(Some(remaining))?;
        socket.set_write_timeout(Some(remaining))?;
        if tls.wants_write() {
            send_pending(tls, socket).map_err(classify)?;
            continue;
        }

        match tls.read_tls(&mut socket) {
            Ok(0) => return Err(SecureError::Closed),
            Ok(_) => {}
            // Even without a handler, a stop or a suspend interrupts a read that has a timeout; see signal(7).
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(classify(error)),
        }
        if let Err(error) = tls.process_new_packets() {
            // The alert gives the peer the reason, if it is still connected.
            let _ = send_pending(tls, socket);
            return Err(error.into());
        }
    }
    socket.set_read_timeout(None)?;
    Ok(socket.set_write_timeout(None)?)
}

/// Writes the pending TLS records to the socket. They are first copied into one buffer, because a vectored
/// write to a `TcpStream` can raise `SIGPIPE`.
fn send_pending(tls: &mut Connection, mut socket: &TcpStream) -> io::Result<()> {
    let mut records = Vec::new();
    tls.write_tls(&mut records)?;
    socket.write_all(&records)
}

fn classify(error: io::Error) -> SecureError {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => SecureError::Timeout,
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => SecureError::Closed,
        _ => SecureError::Io(error),
    }
}
