//! The places of this session in queues, and the leases that they share.
//!
//! A lease stays for a few seconds after its last place, so that a busy session needs no new one.
//! A session uses the same key each time it takes the same lock. The old module `kv` keeps deleted
//! keys, and would read all of them for each lock.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;

use pgraft_kv::{Op, Put};

use super::queue::{self, Session};
use crate::held_leases::{self, HeldLease};
use crate::role::principal;
use crate::sql::access::commands::Privileges;
use crate::sql::leases;
use crate::sql_error::SqlError;
use crate::{attached, settings};

/// A session with this many leases ends those without places.
const LEASES_KEPT_MAX: usize = 4;

struct Lease {
    id: i64,
    ttl: i32,
    held: HeldLease,
    server: String,
    places: Cell<usize>,
    /// Raised when a place is left to the worker, so that its key is never used again.
    generation: Cell<u64>,
    /// Whether the store has the key that marks the lease.
    is_marked: Cell<bool>,
}

thread_local! {
    /// The leases for new places, by time to live.
    static LEASES: RefCell<BTreeMap<i32, Rc<Lease>>> = const { RefCell::new(BTreeMap::new()) };
    /// The id of the first lease identifies the session.
    static SESSION: OnceCell<i64> = const { OnceCell::new() };
}

/// A key that this session has in a queue, or is about to write.
pub(super) struct Place {
    lease: Rc<Lease>,
    id: u64,
    pub(super) key: Vec<u8>,
}

impl Place {
    /// # Errors
    /// If the session needs a new lease, and does not get it.
    pub(super) fn new(name: &str, ttl: i32, privileges: &Privileges) -> Result<Place, SqlError> {
        let known = LEASES.with_borrow(|leases| leases.get(&ttl).cloned());
        let lease = match known.filter(|lease| lease.held.resume()) {
            Some(lease) => lease,
            None => privileges.confirm().and_then(|()| grant(ttl))?,
        };
        lease.places.update(|places| places + 1);
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let id = hasher.hash_one((lease.id, lease.generation.get(), name)).max(1);
        Ok(Place { lease, id, key: queue::key(name, id) })
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn ttl(&self) -> i32 {
        self.lease.ttl
    }

    /// Whether the lease has not ended, as far as the worker knows.
    pub(super) fn is_held(&self) -> bool {
        self.lease.held.is_held()
    }

    /// The operations that write the place into the store.
    pub(super) fn writes(&self, value: &str) -> Vec<Op> {
        let Lease { id: lease, server, is_marked, .. } = &*self.lease;
        let session = Session {
            server: server.clone(),
            pid: held_leases::own_pid(),
            role: principal(),
            value: value.to_owned(),
            id: SESSION.with(|id| *id.get_or_init(|| *lease)),
        };
        let put = |key, value| Op::Put(Put { lease: *lease, ..Put::new(key, value) });
        let mark = (!is_marked.get()).then(|| put(queue::mark(*lease as u64), String::new()));
        mark.into_iter().chain([put(self.key.clone(), session.encode())]).collect()
    }

    /// Call this when the operations of [`Place::writes`] have succeeded.
    pub(super) fn is_written(&self) {
        self.lease.is_marked.set(true);
    }

    /// Lets the worker end the lease, and with it all its places.
    pub(super) fn give_up_lease(&self) {
        self.lease.give_up();
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.lease.places.update(|places| places - 1);
        if self.lease.places.get() == 0 {
            self.lease.held.rest();
        }
    }
}

impl Lease {
    fn give_up(&self) {
        self.held.release();
        LEASES.with_borrow_mut(|leases| leases.retain(|_, lease| lease.id != self.id));
    }
}

fn grant(ttl: i32) -> Result<Rc<Lease>, SqlError> {
    if LEASES.with_borrow(BTreeMap::len) >= LEASES_KEPT_MAX {
        LEASES.with_borrow_mut(|leases| leases.retain(|_, lease| lease.places.get() > 0));
    }
    let id = leases::grant(ttl)?;
    // From here on, the worker ends the lease if this function fails.
    let held = HeldLease::new(id, ttl)?;
    let server = match settings::is_attached() {
        true => attached::node_name()?,
        false => settings::for_node().name,
    };
    let (places, generation, is_marked) = Default::default();
    let lease = Rc::new(Lease { id, ttl, held, server, places, generation, is_marked });
    LEASES.with_borrow_mut(|leases| leases.insert(ttl, Rc::clone(&lease)));
    Ok(lease)
}

/// Lets the worker delete keys that this session could not delete, or may have written.
pub(super) fn leave_to_worker(places: Vec<Place>) {
    let left: Vec<_> =
        places.into_iter().map(|place| (Rc::clone(&place.lease), place.id)).collect();
    let mut orphans = held_leases::Orphans::new();
    for (lease, id) in left {
        lease.generation.update(|generation| generation + 1);
        if lease.held.is_held() && (lease.places.get() == 0 || !orphans.add(lease.id, id)) {
            lease.give_up();
        }
    }
}
