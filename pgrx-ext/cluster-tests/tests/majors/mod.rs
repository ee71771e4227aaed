//! One test for each supported PostgreSQL major version. scripts/test selects them by their names.

/// Defines the tests `postgresql_14` and so on. Each calls `$check` with its major version.
macro_rules! test_each_major {
    ($check:ident) => {
        test_each_major!($check:
            postgresql_14 14, postgresql_15 15, postgresql_16 16, postgresql_17 17, postgresql_18 18
        );
    };
    ($check:ident: $($name:ident $major:literal),*) => {$(
        #[test]
        fn $name() {
            $check($major);
        }
    )*};
}
