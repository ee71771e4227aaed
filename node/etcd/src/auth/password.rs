//! Hashes passwords with bcrypt, as etcd does. This takes about 50 ms of computing time on purpose,
//! so it runs on other threads, and only a few at the same time.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::sync::Semaphore;
use tonic::Status;

/// The base-2 logarithm of the number of rounds: etcd's default.
const COST: u32 = 10;
/// Stored in place of a hash. No password is right for it.
pub(super) const LOCKED: &str = "";
/// Passwords that are hashed at the same time. Others wait, so that logins cannot take the
/// computing time of a server away from PostgreSQL.
static TURNS: Semaphore = Semaphore::const_new(2);
/// Checked for users who do not exist, so that the time of an answer does not reveal them.
static NOBODY: LazyLock<String> = LazyLock::new(|| {
    bcrypt::hash("a password that no user has", COST).expect("the cost is allowed")
});

async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let _turn = TURNS.acquire().await.expect("the semaphore is never closed");
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))
}

/// Hashes a new password, with a random salt.
pub(super) async fn hash(password: String, cost: u32) -> Result<String, Status> {
    // bcrypt ignores further bytes.
    if password.len() > 72 {
        return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
    }
    let hash = on_thread(move || bcrypt::hash(password, cost)).await?;
    hash.map_err(|error| Status::internal(error.to_string()))
}

/// Reads the field `hashedPassword` of a request: a hash of bcrypt, in base64.
pub(super) fn decode_hash(field: &str) -> Result<String, Status> {
    let hash = STANDARD.decode(field).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    hash.filter(|hash| hash.parse::<bcrypt::HashParts>().is_ok())
        .ok_or_else(|| Status::invalid_argument("hashedPassword is not a bcrypt hash in base64"))
}

/// Compares a password with a hash. `None`: the user does not exist or has no password.
pub(super) async fn is_right(password: String, hash: Option<String>) -> bool {
    let compare = move || match hash.filter(|hash| hash != LOCKED) {
        Some(hash) => bcrypt::verify(password, &hash).unwrap_or(false),
        None => {
            let _never = bcrypt::verify(password, &NOBODY);
            false
        }
    };
    on_thread(compare).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_same_password_is_right() {
        let first = hash("secret".to_owned(), 4).await.unwrap();
        assert_ne!(
            first,
            hash("secret".to_owned(), 4).await.unwrap(),
            "each hash has its own salt"
        );
        assert!(is_right("secret".to_owned(), Some(first.clone())).await);
        assert!(!is_right("Secret".to_owned(), Some(first)).await);
        assert!(!is_right("a password that no user has".to_owned(), None).await);
        assert!(!is_right("secret".to_owned(), Some("no hash".to_owned())).await);
        let longest = hash("x".repeat(72), 4).await.ok();
        assert!(is_right("x".repeat(72), longest.clone()).await);
        assert!(!is_right("x".repeat(71), longest).await);
        hash("x".repeat(73), 4).await.unwrap_err();
    }
}
