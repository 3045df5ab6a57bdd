//! Verifies HTTP basic credentials against a password file.
//!
//! bcrypt is slow by design, and anyone can request it. A node therefore computes one hash at a
//! time, at low priority, and serves clients round-robin. Valid credentials are cached, so users
//! who are logged in never wait behind an attacker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use maelstrom_io::connections::ClientKey;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::{Mutex as FifoLock, oneshot};

use super::login_file::{self, Password, secrets_match};

/// Maximum time that a login waits in each of the two queues.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);

/// Maximum number of clients with pending logins.
const CLIENTS_MAX: usize = 256;

/// Maximum number of cached credentials.
const CACHE_MAX: usize = 10_000;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LoginError {
    #[error("invalid username or password")]
    Invalid,
    #[error("too many concurrent login attempts")]
    Busy,
}

#[derive(Debug, Default)]
pub(super) struct Verifier {
    /// Digests of matching hash and password pairs. Replacing a hash invalidates its entries.
    verified: Mutex<BTreeSet<Vec<u8>>>,
    /// Limits each client to one position in the queue of `cpu`.
    clients: Mutex<BTreeMap<ClientKey, Weak<FifoLock<()>>>>,
    cpu: Arc<FifoLock<()>>,
}

impl Verifier {
    /// Checks `login`, which is `USER:PASSWORD`, against the lines of `file`.
    pub(super) async fn verify(
        &self,
        client: ClientKey,
        file: &[u8],
        login: &[u8],
    ) -> Result<(), LoginError> {
        let (user, password) = login_file::split(login)
            .filter(|(_, password)| !password.is_empty())
            .ok_or(LoginError::Invalid)?;

        let mut result = Err(LoginError::Invalid);
        for stored in login_file::passwords(file, user) {
            result = match stored {
                Password::Bcrypt(hash) => self.verify_hash(client, hash, password).await,
                Password::Plain(plain) if secrets_match(&plain, password) => Ok(()),
                Password::Plain(_) | Password::Unusable => Err(LoginError::Invalid),
            };
            if matches!(result, Ok(()) | Err(LoginError::Busy)) {
                break;
            }
        }
        result
    }

    async fn verify_hash(
        &self,
        client: ClientKey,
        hash: String,
        password: &[u8],
    ) -> Result<(), LoginError> {
        let key = digest(&SHA256, &[hash.as_bytes(), b"\n", password].concat());
        let is_cached = || self.verified.lock().contains(key.as_ref());
        if is_cached() {
            return Ok(());
        }

        let queue = self.queue_of(client)?;
        let turn = tokio::time::timeout(WAIT_MAX, queue.lock()).await;
        let _turn = turn.map_err(|_| LoginError::Busy)?;
        // A browser sends the same credentials in many parallel requests.
        if is_cached() {
            return Ok(());
        }

        let cpu = tokio::time::timeout(WAIT_MAX, Arc::clone(&self.cpu).lock_owned())
            .await
            .map_err(|_| LoginError::Busy)?;
        let password = password.to_vec();
        let (sender, result) = oneshot::channel();
        // Not on the blocking pool, whose thread would keep the low priority.
        let thread = std::thread::Builder::new().name("bcrypt".to_owned());
        let spawned = thread.spawn(move || {
            // The thread holds the lock, so that disconnecting does not release it.
            let _cpu = cpu;
            let _ = rustix::process::nice(5);
            let _ = sender.send(bcrypt::verify(password, &hash).unwrap_or(false));
        });
        spawned.map_err(|_| LoginError::Busy)?;

        if result.await != Ok(true) {
            return Err(LoginError::Invalid);
        }

        let mut verified = self.verified.lock();
        if verified.len() >= CACHE_MAX {
            verified.pop_first();
        }
        verified.insert(key.as_ref().to_vec());
        Ok(())
    }

    fn queue_of(&self, client: ClientKey) -> Result<Arc<FifoLock<()>>, LoginError> {
        let mut clients = self.clients.lock();
        if let Some(queue) = clients.get(&client).and_then(Weak::upgrade) {
            return Ok(queue);
        }

        clients.retain(|_, queue| queue.strong_count() > 0);
        if clients.len() >= CLIENTS_MAX {
            return Err(LoginError::Busy);
        }
        let queue = Arc::default();
        clients.insert(client, Arc::downgrade(&queue));
        Ok(queue)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    /// The password is `hush`.
    const EVE: &str = "eve:$2y$05$abcdefghijklmnopqrstuulzd.YqjLDl8lvpSmVj3De/fioSBHnUa";

    fn client(number: u8) -> ClientKey {
        IpAddr::from([192, 0, 2, number]).into()
    }

    #[tokio::test]
    async fn an_empty_password_never_logs_in() {
        let file = format!("ann:\nbob:{}", bcrypt::hash("", 4).expect("a hash"));
        let verifier = Verifier::default();
        for login in ["ann:", "bob:"] {
            let result = verifier.verify(client(1), file.as_bytes(), login.as_bytes());
            assert_eq!(result.await, Err(LoginError::Invalid), "{login}");
        }
    }

    #[tokio::test]
    async fn passwords_match_plaintext_or_bcrypt_but_never_the_hash_itself() {
        let slow = EVE.replace("eve:$2y$05", "slow:$2y$31");
        let file = format!("ann:one\r\n\nbob:two\n#old:x\n{EVE}\n{slow}\nmd5:$apr1$a$b");
        let verifier = Verifier::default();
        for (login, expected) in [
            ("ann:one", Ok(())),
            ("bob:two", Ok(())),
            ("eve:hush", Ok(())),
            ("", Err(LoginError::Invalid)),
            ("ann:", Err(LoginError::Invalid)),
            ("ann:two", Err(LoginError::Invalid)),
            ("ann:one\r\n\nbob:two", Err(LoginError::Invalid)),
            ("#old:x", Err(LoginError::Invalid)),
            ("eve:one", Err(LoginError::Invalid)),
            (EVE, Err(LoginError::Invalid)),
            ("slow:hush", Err(LoginError::Invalid)),
            ("md5:$apr1$a$b", Err(LoginError::Invalid)),
        ] {
            let result = verifier.verify(client(1), file.as_bytes(), login.as_bytes());
            assert_eq!(result.await, expected, "{login}");
        }
    }

    #[tokio::test]
    async fn password_guessing_does_not_starve_other_clients() {
        let verifier = &Verifier::default();
        let order = &Mutex::new(Vec::new());
        let attempt = |number, login: &'static [u8]| async move {
            let result = verifier.verify(client(number), EVE.as_bytes(), login).await;
            order.lock().push(result);
        };
        let busy = verifier.cpu.lock().await;
        let guesses = (0..20).map(|_| attempt(1, b"eve:guess"));
        let mut all = join_all(guesses.chain([attempt(2, b"eve:hush")]));
        assert!((&mut all).now_or_never().is_none());
        drop(busy);
        all.await;
        assert!(order.lock()[..3].contains(&Ok(())), "{order:?}");

        let _busy = verifier.cpu.lock().await;
        let cached = verifier.verify(client(1), EVE.as_bytes(), b"eve:hush");
        assert_eq!(cached.now_or_never(), Some(Ok(())));
    }
}
