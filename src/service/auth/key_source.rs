//! Where the keys of JSON Web Tokens are: in a file, or at an address of the issuer; and when they are read again.
//!
//! One task reads them, so there is never more than one reading under way. It looks from time to time, and when a token
//! wants a key that is not known: issuers sign with new keys before all have heard of them. But anybody can make up the
//! name of a key, so tokens cause one reading in ten seconds, however many come, and whoever comes meanwhile waits for
//! it and is answered by what it has found. Keys that cannot be read leave those that are known.

use std::error::Error;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::critical;
use boomerang_callback::USER_AGENT_TEXT;
use boomerang_callback::trust::Trust;
use boomerang_task::InstantMs;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{ACCEPT, USER_AGENT};
use hyper::http::request::Builder;
use hyper::{Request, StatusCode};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, interval_at, timeout};
use tokio_util::task::AbortOnDropHandle;
use url::{Host, Url};

use super::key_set::{Key, KeySet, Wanted};

const FILE_EVERY: Duration = Duration::from_secs(5);
/// As long as a key is believed after its issuer has taken it back.
const ISSUER_EVERY: Duration = Duration::from_secs(5 * 60);
/// Readings that tokens cause.
const ASKED_EVERY_MS: u64 = 10_000;
/// Who waits for a reading. More wait for a place.
const ASKS_MAX: usize = 64;
/// Sets of large issuers have some 20 KiB, certificates included.
const SET_BYTES_MAX: u64 = 256 * 1024;
/// Less than somebody who has not authenticated may be connected.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    File(PathBuf),
    Issuer(Url),
}

/// The keys that are known now.
pub struct Keys {
    known: Known,
    asks: mpsc::Sender<Ask>,
    _reader: AbortOnDropHandle<()>,
}

type Known = watch::Sender<Vec<Arc<Key>>>;

/// A token wants a key that is not known.
struct Ask {
    wanted: Wanted,
    now_ms: InstantMs,
    answer: oneshot::Sender<Vec<Arc<Key>>>,
}

/// Keeps the keys as they are at their source.
struct Reader {
    source: KeySource,
    trust: Trust,
    known: Known,
    /// What the known keys were read from.
    text: Vec<u8>,
    /// Why the last reading was in vain: the log has said so.
    told: Option<String>,
}

impl FromStr for KeySource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains("://") {
            return Ok(Self::File(text.into()));
        }
        let url = Url::parse(text).map_err(|error| format!("'{text}' is not a URL: {error}"))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err("holds a name or a password: they would be shown in the log, and are not sent".into());
        }
        let is_here = match url.host() {
            Some(Host::Domain(name)) => name == "localhost",
            Some(Host::Ipv4(ip)) => ip.is_loopback(),
            Some(Host::Ipv6(ip)) => ip.is_loopback(),
            None => false,
        };
        match url.scheme() {
            "https" => Ok(Self::Issuer(url)),
            "http" if is_here => Ok(Self::Issuer(url)),
            _ => Err(format!("'{text}' must begin with https://, or whoever is on the way gives keys of its own")),
        }
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Issuer(url) => url.fmt(f),
        }
    }
}

impl KeySource {
    async fn read(&self, trust: &Trust, within: Duration) -> Result<Vec<u8>, String> {
        match self {
            Self::File(path) => {
                let path = path.clone();
                let text = tokio::task::spawn_blocking(move || read_file(&path));
                text.await.map_err(|error| error.to_string())?
            }
            Self::Issuer(url) => {
                let late = |_| format!("no whole answer within {} ms", within.as_millis());
                timeout(within, fetch(Request::get(url.as_str()), Bytes::new(), trust)).await.map_err(late)?
            }
        }
    }

    fn set(&self, text: &[u8]) -> Result<KeySet, String> {
        KeySet::read(text, matches!(self, Self::Issuer(_)))
    }
}

impl Keys {
    /// A file is read at once, and must hold a key. An issuer need not be there yet: until it is, no token is taken.
    pub fn start(source: KeySource, trust: Trust) -> Result<Self, String> {
        let known = Known::default();
        let mut reader = Reader { source, trust, known: known.clone(), text: Vec::new(), told: None };
        if let KeySource::File(path) = &reader.source {
            let text = read_file(path)?;
            let set = reader.source.set(&text)?;
            if set.keys.is_empty() {
                return Err(format!("no key in it can be used: {}", set.overlooked.join("; ")));
            }
            reader.take(set, text);
        }
        let (asks, asked) = mpsc::channel(ASKS_MAX);
        let reading = critical::spawn("who reads the keys of tokens", reader.run(asked));
        Ok(Self { known, asks, _reader: AbortOnDropHandle::new(reading) })
    }

    /// Those that a token may be signed with, by what it says.
    pub async fn fitting(&self, wanted: &Wanted, now_ms: InstantMs) -> Vec<Arc<Key>> {
        let found = fitting(&self.known, wanted);
        if !found.is_empty() {
            return found;
        }
        let (answer, answered) = oneshot::channel();
        // Without a reader there is no answer either.
        let _ = self.asks.send(Ask { wanted: wanted.clone(), now_ms, answer }).await;
        answered.await.unwrap_or_default()
    }
}

fn fitting(known: &Known, wanted: &Wanted) -> Vec<Arc<Key>> {
    known.borrow().iter().filter(|key| key.fits(wanted)).cloned().collect()
}

impl Reader {
    async fn run(mut self, mut asks: mpsc::Receiver<Ask>) {
        let every = match self.source {
            KeySource::File(_) => FILE_EVERY,
            KeySource::Issuer(_) => ISSUER_EVERY,
        };
        let mut looks = interval_at(Instant::now() + every, every);
        let mut again_from_ms = 0;
        self.read().await;
        loop {
            tokio::select! {
                _ = looks.tick() => self.read().await,
                Some(ask) = asks.recv() => {
                    let mut found = fitting(&self.known, &ask.wanted);
                    if found.is_empty() && ask.now_ms >= again_from_ms {
                        again_from_ms = ask.now_ms + ASKED_EVERY_MS;
                        self.read().await;
                        found = fitting(&self.known, &ask.wanted);
                    }
                    // Whoever has asked may have gone.
                    let _ = ask.answer.send(found);
                }
            }
        }
    }

    async fn read(&mut self) {
        let read = self.source.read(&self.trust, ANSWER_WITHIN).await;
        match read.and_then(|text| Ok((self.source.set(&text)?, text))) {
            Ok((set, text)) => {
                self.told = None;
                if text != self.text {
                    self.take(set, text);
                }
            }
            Err(why) if self.told.as_ref() == Some(&why) => {}
            Err(why) => {
                tracing::warn!(from = %self.source, why, "the keys of tokens cannot be read, and stay as they were");
                self.told = Some(why);
            }
        }
    }

    /// Also a set without a key: whoever takes all of them back means it.
    fn take(&mut self, set: KeySet, text: Vec<u8>) {
        let (keys, overlooked) = (set.keys.len(), set.overlooked.join("; "));
        tracing::info!(from = %self.source, keys, overlooked, "the keys of tokens were read");
        self.known.send_replace(set.keys);
        self.text = text;
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(SET_BYTES_MAX + 1).read_to_end(&mut text));
    read.map_err(|error| error.to_string())?;
    match text.len() as u64 > SET_BYTES_MAX {
        true => Err(format!("is larger than {SET_BYTES_MAX} bytes")),
        false => Ok(text),
    }
}

/// A redirect is not followed: it may lead to where this node was not sent.
pub(crate) async fn fetch(request: Builder, body: Bytes, trust: &Trust) -> Result<Vec<u8>, String> {
    let tls = HttpsConnectorBuilder::new().with_tls_config(trust.https()).https_or_http().enable_http1().build();
    let client: Client<_, Full<Bytes>> = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(tls);
    let request = request.header(USER_AGENT, USER_AGENT_TEXT).header(ACCEPT, "application/json");
    let request = request.body(Full::new(body)).map_err(|error| error.to_string())?;
    let answer = client.request(request).await.map_err(|error| bottom(&error))?;
    if answer.status() != StatusCode::OK {
        return Err(format!("the answer is {}", answer.status()));
    }
    let body = Limited::new(answer.into_body(), SET_BYTES_MAX as usize).collect().await;
    Ok(body.map_err(|error| bottom(&*error))?.to_bytes().into())
}

/// What libraries have wrapped several times over.
fn bottom(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use boomerang_callback::test_util::secure;
    use rustls::RootCertStore;
    use tokio::net::TcpListener;

    use super::*;
    use crate::auth::key_set::Algorithm;
    use crate::auth::test_issuer::{Issuer, Signer, key_set};

    /// Longer than anything takes that works.
    const PATIENCE: Duration = Duration::from_secs(20);

    fn wanted(key_id: &str) -> Wanted {
        Wanted { algorithm: Algorithm::EdDsa, key_id: Some(key_id.to_owned()) }
    }

    fn signers<const N: usize>(names: [&str; N]) -> [Signer; N] {
        names.map(|name| Signer::new("EdDSA", name))
    }

    #[test]
    fn keys_are_taken_from_nobody_in_between() {
        for good in ["https://a.test/keys", "http://127.0.0.1:9/keys", "http://[::1]/", "http://localhost:9/keys"] {
            assert!(matches!(good.parse(), Ok(KeySource::Issuer(_))), "{good}");
        }
        for wrong in
            ["http://a.test/keys", "http://10.0.0.1/", "http://localhost.a.test/", "https://a:b@a.test/", "https://"]
        {
            assert!(wrong.parse::<KeySource>().is_err(), "{wrong}");
        }
        assert_eq!("keys/a.json".parse(), Ok(KeySource::File("keys/a.json".into())));
    }

    #[tokio::test]
    async fn a_file_that_cannot_be_used_leaves_the_keys_that_are_known() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("keys");
        let [old, new] = signers(["old", "new"]);
        std::fs::write(&path, key_set(&[&old])).unwrap();
        let keys = Keys::start(KeySource::File(path.clone()), Trust::default()).unwrap();
        assert_eq!(keys.fitting(&wanted("old"), 0).await.len(), 1);
        std::fs::write(&path, key_set(&[&new])).unwrap();
        assert_eq!(keys.fitting(&wanted("new"), 0).await.len(), 1);
        assert!(keys.fitting(&wanted("old"), ASKED_EVERY_MS).await.is_empty(), "it was taken back");
        for (round, broken) in (2..).zip(["", "{", &key_set(&[&old])[..60], &" ".repeat(SET_BYTES_MAX as usize + 1)]) {
            std::fs::write(&path, broken).unwrap();
            assert!(keys.fitting(&wanted("old"), round * ASKED_EVERY_MS).await.is_empty());
            assert_eq!(keys.fitting(&wanted("new"), 0).await.len(), 1, "after {:.9}", broken);
        }
        std::fs::remove_file(&path).unwrap();
        assert!(keys.fitting(&wanted("old"), 10 * ASKED_EVERY_MS).await.is_empty());
        assert_eq!(keys.fitting(&wanted("new"), 0).await.len(), 1, "without a file");
        std::fs::write(&path, key_set(&[])).unwrap();
        assert!(keys.fitting(&wanted("old"), 11 * ASKED_EVERY_MS).await.is_empty());
        assert!(keys.fitting(&wanted("new"), 0).await.is_empty(), "all were taken back");
    }

    #[tokio::test(start_paused = true)]
    async fn a_file_is_looked_at_although_nobody_asks() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("keys");
        let [old, new] = signers(["old", "new"]);
        std::fs::write(&path, key_set(&[&old])).unwrap();
        let keys = Keys::start(KeySource::File(path.clone()), Trust::default()).unwrap();
        // The first change may be found by the reading at the start, the second by none but a look.
        for (written, gone) in [(&new, "old"), (&old, "new")] {
            std::fs::write(&path, key_set(&[written])).unwrap();
            let mut known = keys.known.subscribe();
            let seen = known.wait_for(|keys| !keys.iter().any(|key| key.fits(&wanted(gone))));
            tokio::time::timeout(FILE_EVERY * 2, seen).await.expect("a look at the file").unwrap();
        }
        assert_eq!(fitting(&keys.known, &wanted("old")).len(), 1);
    }

    #[tokio::test]
    async fn a_node_does_not_start_with_a_file_of_no_use() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("keys");
        let start = || Keys::start(KeySource::File(path.clone()), Trust::default()).err().unwrap();
        assert!(start().contains("No such file"));
        std::fs::write(&path, r#"{ "keys": [{ "kty": "oct", "k": "c2hvcnQ" }] }"#).unwrap();
        assert_eq!(start(), "no key in it can be used: key 1: 5 bytes are not a secret of 32 bytes or more");
    }

    #[tokio::test]
    async fn an_issuer_is_believed_by_its_certificate() {
        let [signer] = signers(["a"]);
        let issuer = Issuer::new(&[&signer]);
        let (port, roots) = secure(issuer.router(), &[]).await;
        let source: KeySource = format!("https://localhost:{port}/keys").parse().unwrap();
        let set = source.read(&Trust::only(roots), PATIENCE).await.unwrap();
        assert_eq!(set, key_set(&[&signer]).into_bytes());
        let error = source.read(&Trust::only(RootCertStore::empty()), PATIENCE).await.unwrap_err();
        assert!(error.contains("UnknownIssuer"), "{error}");
        assert_eq!(issuer.asked(), 1);
    }

    #[tokio::test]
    async fn what_an_issuer_may_answer_is_bounded() {
        let issuer = Issuer::new(&[]);
        let address = issuer.listen().await;
        let read = async |address, within| {
            let source: KeySource = format!("http://{address}/keys").parse().unwrap();
            source.read(&Trust::only(RootCertStore::empty()), within).await
        };
        for (status, bytes, why) in [
            (StatusCode::OK, SET_BYTES_MAX as usize, None),
            (StatusCode::OK, SET_BYTES_MAX as usize + 1, Some("length limit exceeded")),
            (StatusCode::FOUND, 1, Some("the answer is 302 Found")),
            (StatusCode::INTERNAL_SERVER_ERROR, 1, Some("the answer is 500")),
        ] {
            issuer.answers(status, "x".repeat(bytes));
            match (read(address, PATIENCE).await, why) {
                (Ok(text), None) => assert_eq!(text.len(), bytes),
                (Err(error), Some(why)) => assert!(error.contains(why), "{error}"),
                (other, _) => panic!("{status} with {bytes} bytes: {:?}", other.map(|text| text.len())),
            }
        }
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let error = read(silent.local_addr().unwrap(), Duration::from_millis(50)).await.unwrap_err();
        assert_eq!(error, "no whole answer within 50 ms");
    }
}
