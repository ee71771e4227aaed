//! The macro that turns a crate into a module.

/// Exports a [`Machine`](crate::Machine) as a WASM module. Use it once in a crate. For targets
/// other than `wasm32` it exports nothing, so that the same crate can be used as a library.
///
/// ```text
/// export!(Stock, tables = [STOCK, LENT], old_tables = [AMOUNTS]);
/// ```
///
/// `tables` lists the constants of all tables and items. A node then refuses an upgrade that would
/// misread their rows, and can show the rows. `old_tables` lists those that only `migrate` reads.
/// Both are optional. A state machine that works with bytes can give its description as a text:
/// `export!(Stock, layout = TEXT)`.
#[macro_export]
macro_rules! export {
    ($machine:ty) => {
        $crate::__in_module! {
            type __PgraftMachine = $crate::Shim<$machine>;
            $crate::bindings::export_component!(__PgraftMachine with_types_in $crate::bindings);
        }
    };
    (
        $machine:ty, tables = [$($table:path),* $(,)?]
        $(, old_tables = [$($old:path),* $(,)?])? $(,)?
    ) => {
        const _: () = {
            let mut _is_used = [false; 256];
            $(
                assert!(!_is_used[$table.number() as usize], concat!(
                    "the table ", stringify!($table),
                    " has the number of another table; give each table its own number"
                ));
                _is_used[$table.number() as usize] = true;
            )*
        };
        $crate::export!($machine, layout = $crate::typed::describe::<
            <$machine as $crate::typed::Machine>::Command,
        >(
            &[$($table.describe(stringify!($table))),*],
            &[$($($old.describe(stringify!($old))),*)?],
        ));
    };
    ($machine:ty, layout = $text:expr $(,)?) => {
        $crate::export!($machine);
        const _: fn() -> String = || $text.into();
        $crate::__in_module! {
            struct __PgraftLayout;
            use $crate::layout_bindings::exports::pgraft::machine as __exports;
            impl __exports::layout::Guest for __PgraftLayout {
                fn tables() -> String {
                    $crate::log_panics();
                    $text.into()
                }
            }
            $crate::layout_bindings::export_layout!(
                __PgraftLayout with_types_in $crate::layout_bindings
            );
        }
    };
}

/// Keeps the items only in the crate that becomes the module. If it uses the crate of another state
/// machine, for example for the type of its commands, `pgraft machine build` sets both options.
#[doc(hidden)]
#[macro_export]
macro_rules! __in_module {
    ($($items:tt)*) => {
        #[allow(unexpected_cfgs)]
        const _: () = {
            #[cfg(all(target_arch = "wasm32", any(pgraft_module, not(pgraft_several))))]
            const _: () = { $($items)* };
        };
    };
}
