//! Decides which addresses a node may request.
//!
//! A lock file is a repository's text. It can name a machine in the node's private network, or contain a token. A redirect must
//! lead to an allowed host too, so no server can send the node anywhere else.

use std::fmt;
use std::str::FromStr;

use http::Uri;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The ecosystems' public hosts, and those to which they redirect.
const PUBLIC: [&str; 16] = [
    "pypi.org",
    "files.pythonhosted.org",
    "download.pytorch.org",
    "download-r2.pytorch.org",
    "pypi.nvidia.com",
    "static.rust-lang.org",
    "huggingface.co",
    "*.huggingface.co",
    "cdn-lfs.hf.co",
    "cdn-lfs-us-1.hf.co",
    "cdn-lfs-eu-1.hf.co",
    "*.xethub.hf.co",
    "*.cdn.hf.co",
    "conda.anaconda.org",
    "repo.anaconda.com",
    "*.prefix.dev",
];

/// The reason why an address is not requested. It never contains more of the address than the host.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refusal {
    #[error("its address is not a valid HTTPS URL")]
    Malformed,
    #[error("its address may contain credentials")]
    Credentials,
    #[error("{0} is neither a known public host nor in `files.download_hosts`")]
    Host(String),
}

/// A host name, optionally with a port. `*.example.org` stands for all names in that domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Host(String);

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = text.strip_prefix("*.").unwrap_or(text);
        match name.parse::<http::uri::Authority>() {
            Ok(authority) if !name.contains(['@', '*']) && !authority.host().is_empty() => {
                Ok(Self(without_default_port(text)))
            }
            _ => Err(format!(
                "`{text}` is not a host name, such as mirror.example.org, mirror.example.org:8443 or *.example.org"
            )),
        }
    }
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

fn without_default_port(authority: &str) -> String {
    let host = authority.strip_suffix(":443").unwrap_or(authority);
    host.to_ascii_lowercase()
}

/// The hosts that the user's settings allow, besides the public ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hosts(pub Vec<Host>);

impl Hosts {
    /// Checks an address from an installer's record or an index. Returns its host.
    pub fn check_recorded(&self, address: &str) -> Result<String, Refusal> {
        let (uri, host) = self.check(address)?;
        // A conda channel's token follows `/t/`.
        let path = uri.path();
        match uri.query().is_some() || path.starts_with("/t/") || path.contains("/conda/t/") {
            true => Err(Refusal::Credentials),
            false => Ok(host),
        }
    }

    /// Checks the target of a redirect. Its query is the server's own signature, and no secret of the user's.
    pub fn check_redirect(&self, address: &str) -> Result<(), Refusal> {
        self.check(address).map(drop)
    }

    fn check(&self, address: &str) -> Result<(Uri, String), Refusal> {
        let uri: Uri = address.parse().map_err(|_| Refusal::Malformed)?;
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("https"));
        let host = without_default_port(authority.ok_or(Refusal::Malformed)?.as_str());
        if host.contains('@') {
            return Err(Refusal::Credentials);
        }

        let matches = |pattern: &str| match pattern.strip_prefix('*') {
            Some(domain) => host.ends_with(domain),
            None => host == pattern,
        };
        match PUBLIC.into_iter().any(matches) || self.0.iter().any(|named| matches(&named.0)) {
            true => Ok((uri, host)),
            false => Err(Refusal::Host(host)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_addresses_on_allowed_hosts_are_requested() {
        let named = ["Mirror.example:8443", "*.cdn.example", "plain.example:443"];
        let hosts = Hosts(named.map(|host| host.parse().unwrap()).into());
        for address in [
            "https://files.pythonhosted.org/packages/t/a.whl#sha256=00",
            "https://PyPI.org:443/simple/a/",
            "https://mirror.example:8443/a",
            "https://eu.cdn.example/a",
            "https://plain.example/a",
        ] {
            assert!(hosts.check_recorded(address).is_ok(), "{address}");
        }

        for (address, refusal) in [
            ("http://pypi.org/a", Refusal::Malformed),
            ("file:///etc/passwd", Refusal::Malformed),
            ("//pypi.org/a", Refusal::Malformed),
            ("https://pypi.org/a b", Refusal::Malformed),
            ("https://me:secret@pypi.org/a", Refusal::Credentials),
            ("https://pypi.org@other.example/a", Refusal::Credentials),
            ("https://pypi.org/a?token=1", Refusal::Credentials),
            (
                "https://conda.anaconda.org/t/secret/a.conda",
                Refusal::Credentials,
            ),
        ] {
            assert_eq!(hosts.check_recorded(address), Err(refusal), "{address}");
        }
        for host in [
            "pypi.org.example",
            "pypi.org:8443",
            "mirror.example",
            "xcdn.example",
            "10.0.0.1",
            "[::1]",
        ] {
            let refusal = hosts.check_redirect(&format!("https://{host}/a"));
            assert_eq!(refusal, Err(Refusal::Host(host.into())));
        }
        assert_eq!(
            hosts.check_redirect("https://cdn-lfs.hf.co/a?Signature=1"),
            Ok(())
        );

        for text in [
            "",
            "*",
            "*.",
            "https://a.example",
            "a.example/b",
            "me@a.example",
            "a.*.example",
        ] {
            assert!(text.parse::<Host>().is_err(), "{text}");
        }
    }
}
