//! Tells whether a collation sorts texts as the store sorts its keys: by their bytes.

use std::cell::RefCell;
use std::collections::BTreeMap;

use pgrx::prelude::*;

/// The catalogs have other columns in each version of PostgreSQL, so they are read as JSON.
const QUERY: &str = "SELECT coalesce(provider, 'c') OPERATOR(pg_catalog.=) 'b'
        OR coalesce(provider, 'c') OPERATOR(pg_catalog.=) 'c' AND pg_catalog.lower(locale)
            OPERATOR(pg_catalog.=) ANY ('{c,posix,c.utf-8,c.utf8}')
    FROM (SELECT pg_catalog.to_jsonb(d) OPERATOR(pg_catalog.->>) 'datlocprovider',
            pg_catalog.to_jsonb(d) OPERATOR(pg_catalog.->>) 'datcollate'
        FROM pg_catalog.pg_database d
        WHERE $2 AND d.oid OPERATOR(pg_catalog.=) $3
        UNION ALL
        SELECT c.collprovider::pg_catalog.text, c.collcollate::pg_catalog.text
        FROM pg_catalog.pg_collation c
        WHERE NOT $2 AND c.oid OPERATOR(pg_catalog.=) $1) found (provider, locale)";

thread_local! {
    static KNOWN: RefCell<BTreeMap<u32, bool>> = const { RefCell::new(BTreeMap::new()) };
}

pub(super) fn sorts_by_bytes(collation: pg_sys::Oid) -> bool {
    if collation == pg_sys::C_COLLATION_OID {
        return true;
    }
    if let Some(known) = KNOWN.with_borrow(|known| known.get(&collation.to_u32()).copied()) {
        return known;
    }
    let is_default = collation == pg_sys::DEFAULT_COLLATION_OID;
    // SAFETY: a plain variable of PostgreSQL, read on PostgreSQL's thread.
    let arguments = [collation.into(), is_default.into(), unsafe { pg_sys::MyDatabaseId }.into()];
    let found = Spi::connect(|client| client.select(QUERY, Some(1), &arguments)?.first().get_one());
    let by_bytes = found == Ok(Some(true));
    KNOWN.with_borrow_mut(|known| known.insert(collation.to_u32(), by_bytes));
    by_bytes
}
