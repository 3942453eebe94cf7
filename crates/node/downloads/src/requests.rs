//! Makes the HTTPS requests for an archive, with the node's proxy variables and certificates.
//!
//! A request carries no credentials or cookies. Redirects are followed here, so that each target is checked.

use std::io::BufReader;
use std::sync::Arc;
use std::time::Duration;

use afield_archives::{Hosts, Refusal, Source};
use serde::Deserialize;
use ureq::http::header::{ACCEPT, LOCATION};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body};

use crate::error::Error;

/// Maximum time for each step of a request, and for each read.
const SILENCE_MAX: Duration = Duration::from_secs(10);

const REDIRECTS_MAX: usize = 5;

/// Limits on a project's page in the index. Those with most wheels have a few megabytes.
const INDEX_BYTES_MAX: u64 = 32 << 20;
const INDEX_TIME_MAX: Duration = Duration::from_mins(1);

/// The JSON form of the simple repository API.
const INDEX_TYPE: &str = "application/vnd.pypi.simple.v1+json";

#[derive(Deserialize)]
struct Project {
    files: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    filename: String,
    url: String,
}

#[derive(Debug)]
pub(crate) struct Client(Agent);

impl Client {
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but these requests have no secrets"
    )]
    pub(crate) fn new() -> Self {
        let found = rustls_native_certs::load_native_certs();
        for error in &found.errors {
            tracing::warn!("downloads may fail: {error}");
        }
        let roots = found
            .certs
            .iter()
            .map(|der| Certificate::from_der(der).to_owned());
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(RootCerts::Specific(Arc::new(roots.collect())));

        let settings = Agent::config_builder()
            .tls_config(tls.build())
            .user_agent(concat!("afield/", env!("CARGO_PKG_VERSION")))
            .http_status_as_error(false)
            .max_redirects(0)
            // An idle session keeps no connection open.
            .max_idle_connections(0)
            .timeout_resolve(Some(SILENCE_MAX))
            .timeout_connect(Some(SILENCE_MAX))
            .timeout_send_request(Some(SILENCE_MAX))
            .timeout_recv_response(Some(SILENCE_MAX))
            .timeout_per_read(Some(SILENCE_MAX));
        Self(settings.build().into())
    }

    /// Requests an archive.
    pub(crate) fn open(&self, source: &Source, hosts: &Hosts) -> Result<Body, Error> {
        let mut address = source.first_address();
        if let Source::Index(wheel) = source {
            let (page, base) = self.get(address, hosts, true)?;
            let page = page.into_with_config().limit(INDEX_BYTES_MAX).reader();
            let Project { files } = serde_json::from_reader(BufReader::new(page))?;
            let chosen = wheel.choose(files.iter().map(|file| &*file.filename));
            address = resolve(&base, &files[chosen.ok_or(Error::NotListed)?].url);
        }
        Ok(self.get(address, hosts, false)?.0)
    }

    /// Returns the body of a successful response, and the address from which it has come.
    fn get(&self, mut address: String, hosts: &Hosts, is_index: bool) -> Result<(Body, String), Error> {
        let host = hosts.check_recorded(&address)?;
        for _ in 0..=REDIRECTS_MAX {
            let request = self.0.get(&address);
            let request = request.header(ACCEPT, if is_index { INDEX_TYPE } else { "*/*" });
            let request = request
                .config()
                .timeout_recv_body(is_index.then_some(INDEX_TIME_MAX));
            let response = match request.build().call() {
                Ok(response) => response,
                Err(source) => return Err(Error::Unreachable { host, source }),
            };

            let status = response.status();
            match response.headers().get(LOCATION) {
                _ if status.is_success() => return Ok((response.into_body(), address)),
                Some(target) if status.is_redirection() => {
                    address = resolve(&address, target.to_str().map_err(|_| Refusal::Malformed)?);
                    hosts.check_redirect(&address)?;
                }
                _ => return Err(Error::Status(status.as_u16())),
            }
        }
        Err(Error::Redirects)
    }
}

/// Resolves a reference against an HTTPS address. The result has yet to be checked.
fn resolve(base: &str, reference: &str) -> String {
    let start = reference.split(['/', '?', '#']).next().unwrap_or_default();
    if start.contains(':') {
        return reference.to_owned();
    }

    // The first three parts are the scheme, an empty one and the host.
    let mut parts: Vec<&str> = base
        .split(['?', '#'])
        .take(1)
        .flat_map(|it| it.split('/'))
        .collect();
    let (kept, mut rest) = match (reference.strip_prefix("//"), reference.strip_prefix('/')) {
        (Some(rest), _) => (2, rest),
        (None, Some(rest)) => (3, rest),
        (None, None) => (parts.len().saturating_sub(1).max(3), reference),
    };
    parts.truncate(kept);
    while let Some(below) = rest.strip_prefix("../").filter(|_| parts.len() > 3) {
        rest = below;
        parts.pop();
    }
    parts.push(rest);
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved() {
        for (reference, expected) in [
            ("http://other/x", "http://other/x"),
            ("//other/x", "https://other/x"),
            ("/api/x?at=1:2", "https://host/api/x?at=1:2"),
            ("x.whl", "https://host/simple/name/x.whl"),
            ("../../packages/x.whl", "https://host/packages/x.whl"),
            ("../../../x", "https://host/../x"),
        ] {
            assert_eq!(resolve("https://host/simple/name/?a=b/c", reference), expected);
        }
        assert_eq!(resolve("https://host", "x"), "https://host/x");
    }
}
