//! The environment of a node: network, clocks, workers, random numbers and disk. `os.rs` implements
//! it with the operating system. Simulations have their own implementation and run the same node.

pub mod clock;
pub(crate) mod os;
pub mod recording;
pub(crate) mod worker;

use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use pgraft_host::{Applied, CodeCache};
use pgraft_replica::{Config, Effects, Index, Input, Replica, StoredState};
use pgraft_store::Disk;
use pgraft_transport::{AnyNet, EncryptionSetting};

use crate::machines::BuiltInModules;
use crate::machines::compiler::{CompileError, Priority};

/// The work of a worker, from start to end.
pub type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Future of the compiled code of a module.
pub type Compiling = Pin<Box<dyn Future<Output = Result<Vec<u8>, CompileError>> + Send>>;

/// The environment of a node.
pub trait Environment: Send + Sync + 'static {
    /// The network between the members.
    fn peers(&self) -> AnyNet;

    /// The network from which clients of this node connect, and the address to listen on.
    fn clients(&self) -> (AnyNet, String);

    /// The network from which clients of etcd connect, if it is not TCP of the operating system.
    /// The API then runs on the runtime of the node instead of its own thread.
    fn etcd_clients(&self) -> Option<AnyNet> {
        None
    }

    /// Unix time in milliseconds. It can jump.
    fn wall_ms(&self) -> u64;

    /// Nanoseconds of a clock that never goes back and also counts while the computer is suspended.
    fn boottime_ns(&self) -> u64;

    /// [`Environment::boottime_ns`] in milliseconds.
    fn boottime_ms(&self) -> u64 {
        self.boottime_ns() / 1_000_000
    }

    /// Time since `begun_ns`, an earlier result of [`Environment::boottime_ns`].
    fn since(&self, begun_ns: u64) -> Duration {
        Duration::from_nanos(self.boottime_ns().saturating_sub(begun_ns))
    }

    /// Duration of one tick of the replica, by tokio's clock.
    fn tick(&self) -> Duration {
        Duration::from_millis(pgraft_replica::limits::TICK_MS)
    }

    /// A random number that cannot be predicted.
    ///
    /// # Errors
    /// A message, when the system cannot provide one.
    fn random(&self) -> Result<u64, String>;

    /// Runs work that blocks on a disk or computes for a long time, so that it does not delay the
    /// driver.
    ///
    /// # Errors
    /// When the system cannot start a thread.
    fn start(&self, name: &str, work: Work) -> io::Result<()>;

    /// The disk that holds the databases of the data directory `dir`.
    fn disk(&self, dir: &Path) -> Disk {
        Disk::new(dir)
    }

    /// The node has moved the databases out of its data directory. An environment whose
    /// [`Environment::disk`] keeps them in another place must remove them there.
    fn databases_were_moved(&self) {}

    /// Which connections to other nodes are encrypted.
    fn encryption(&self) -> EncryptionSetting {
        EncryptionSetting::default()
    }

    /// Whether connections with clients of etcd are encrypted.
    fn client_encryption(&self) -> EncryptionSetting {
        EncryptionSetting::default()
    }

    /// Modules to use instead of those that are built into the program.
    fn modules(&self) -> Option<Arc<BuiltInModules>> {
        None
    }

    /// Compiles a module in the background, with limits on memory and time.
    fn compile(&self, component: Arc<[u8]>, priority: Priority) -> Compiling;

    /// The cache for compiled code in this data directory; `None` for no cache.
    fn code_cache(&self, _dir: &Path) -> Option<CodeCache> {
        None
    }

    /// The observer that is called for every step of this node, if there is one.
    fn observer(&self) -> Option<Arc<dyn Observer>> {
        None
    }
}

/// Observes a node, on the driver's thread. Used for recordings and by checkers.
pub trait Observer: Send + Sync {
    /// The replica was restored from disk.
    fn started(&self, config: &Config, restored: &StoredState);

    /// The replica is about to process an input. If the replica panics, no other method is called
    /// afterwards.
    fn stepping(&self, _input: &Input) {}

    /// The replica has processed an input. Its effects are not carried out yet.
    fn stepped(&self, input: &Input, effects: &Effects, replica: &Replica);

    /// Entries were applied. `digests` are the digests of the machines' tables, and their index.
    fn applied(&self, applied: &[Applied], digests: &(Index, Vec<(u32, u128)>));
}
