//! `test_each_major!(check)` defines a test `postgresql_NN` for each supported major version, which
//! calls `check(NN)`. scripts/test selects these tests by their names. build.rs writes the macro.

include!(concat!(env!("OUT_DIR"), "/majors.rs"));
