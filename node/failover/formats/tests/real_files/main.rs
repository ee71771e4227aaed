//! Tests the parsers with files that each supported major version of PostgreSQL has written. The
//! script `record.py` has stored them in the folder `recorded`, so these tests need no server.

mod damaged_wal;
mod recording;
mod slots;
mod whole_wal;
