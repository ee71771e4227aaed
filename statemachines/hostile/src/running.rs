//! Modules that load normally and attack when they get a command.

use std::fmt::Write;

use crate::shell::Parts;
use crate::{Expected, Hostile};

/// Rejection codes of the host.
const OUT_OF_FUEL: u32 = 2;
const OUT_OF_MEMORY: u32 = 3;
const STACK_OVERFLOW: u32 = 4;
const QUOTA: u32 = 6;
const BAD_INTERFACE: u32 = 7;

/// The canonical quiet NaN. Arithmetic operations must return this NaN and no other.
const NAN64: u64 = 0x7ff8_0000_0000_0000;
const NAN32: u32 = 0x7fc0_0000;

pub(crate) fn modules() -> Vec<Hostile> {
    let mut modules = Vec::new();
    modules.extend(recursion());
    modules.extend(floods());
    modules.extend(outputs());
    modules.extend(rows());
    modules.extend(answers());
    modules
}

fn rejected(name: &'static str, fields: &str, body: &str, code: u32) -> Hostile {
    let bytes = Parts { fields, body, ..Parts::default() }.component();
    Hostile { name, bytes, expected: Expected::Rejected { command: b"harm".to_vec(), code } }
}

fn answered(name: &'static str, fields: &str, body: &str, reply: Vec<u8>) -> Hostile {
    let bytes = Parts { fields, body, ..Parts::default() }.component();
    Hostile { name, bytes, expected: Expected::Answered { command: b"harm".to_vec(), reply } }
}

/// Modules that recurse without end.
fn recursion() -> Vec<Hostile> {
    let deep = "(drop (call $deep (i64.const 1)))";
    let of_large_frames = {
        let mut sum = String::new();
        for value in 0..400_u64 {
            let value = value * 7_919 + 12_345_678_901;
            writeln!(
                sum,
                "(local.set $s (i64.xor (i64.rotl (local.get $s) (i64.const 1))
                  (i64.mul (local.get 0) (i64.add (local.get 0) (i64.const {value})))))"
            )
            .expect("writing to a String cannot fail");
        }
        let call = "(local.set $s (i64.add (local.get $s) (call $deep (local.get 0))))";
        format!(
            "(func $deep (param i64) (result i64) (local $s i64)
              {sum} {call} {sum} {call} (local.get $s))"
        )
    };
    let simple = "(func $deep (param i64) (result i64)
        (i64.add (i64.const 1) (call $deep (local.get 0))))";
    let table = "(type $t (func (param i64) (result i64))) (table funcref (elem $deep))
        (func $deep (type $t) (i64.add (i64.const 1)
          (call_indirect (type $t) (local.get 0) (i32.const 0))))";
    vec![
        rejected("endless-recursion", simple, deep, STACK_OVERFLOW),
        rejected("recursion-by-table", table, deep, STACK_OVERFLOW),
        // The compiler must keep 400 values in each stack frame, although the module declares only
        // few locals.
        rejected("recursion-large-frames", &of_large_frames, deep, STACK_OVERFLOW),
    ]
}

/// Modules that use unlimited time or memory.
fn floods() -> Vec<Hostile> {
    let forever = |what: &str| format!("(loop $again {what} (br $again))");
    let grow_memory = |size: u32| format!("(drop (memory.grow (i32.const {size})))");
    vec![
        rejected("endless-loop", "", &forever(""), OUT_OF_FUEL),
        rejected("memory-by-page", "", &forever(&grow_memory(1)), OUT_OF_MEMORY),
        rejected("memory-at-once", "", &grow_memory(65_000), OUT_OF_MEMORY),
        rejected(
            "table-elements",
            "(table $t 1 funcref)",
            &forever("(drop (table.grow $t (ref.null func) (i32.const 1000)))"),
            OUT_OF_MEMORY,
        ),
    ]
}

/// Modules that produce too much output.
fn outputs() -> Vec<Hostile> {
    let forever = |what: &str| format!("(loop $again {what} (br $again))");
    let megabytes = "(drop (memory.grow (i32.const 64)))";
    vec![
        rejected(
            "output-100-mb",
            "",
            "(i32.store offset=4 (local.get $out) (i32.const 0))
            (i32.store offset=8 (local.get $out) (i32.const 104857600))",
            BAD_INTERFACE,
        ),
        rejected(
            "output-8-mb",
            "",
            "(drop (memory.grow (i32.const 200)))
            (i32.store offset=4 (local.get $out) (i32.const 0))
            (i32.store offset=8 (local.get $out) (i32.const 8388608))",
            QUOTA,
        ),
        rejected(
            "events-100-mb",
            "",
            &format!(
                "{megabytes} {}",
                forever(
                    "(call $emit (i32.const 0) (i32.const 4) (i32.const 0) (i32.const 4194304))"
                )
            ),
            QUOTA,
        ),
        // Together with its sequence number, this topic is longer than the longest allowed row.
        rejected(
            "event-16-mb",
            "",
            "(drop (memory.grow (i32.const 300)))
            (call $emit (i32.const 0) (i32.const 4) (i32.const 0) (i32.const 16777212))",
            QUOTA,
        ),
        rejected("marks-without-end", "", &forever("(drop (call $mark))"), QUOTA),
        rejected(
            "log-without-end",
            "",
            &forever("(call $log (i32.const 0) (i32.const 1024) (i32.const 7))"),
            OUT_OF_FUEL,
        ),
        rejected(
            "changes-the-cluster",
            "",
            "(drop (call $request (i32.const 1034) (i32.const 11) (i32.const 0) (i32.const 0)))",
            BAD_INTERFACE,
        ),
        rejected("no-outcome", "", "(i32.store (i32.const 1092) (i32.const 0))", BAD_INTERFACE),
    ]
}

/// Modules that write too many or too large rows.
fn rows() -> Vec<Hostile> {
    let forever = |what: &str| format!("(loop $again {what} (br $again))");
    let megabytes = "(drop (memory.grow (i32.const 64)))";
    let count = "(local.set $n (i32.add (local.get $n) (i32.const 1)))
        (i32.store (i32.const 0) (local.get $n))";
    vec![
        rejected(
            "rows-of-a-megabyte",
            "",
            &format!(
                "{megabytes} {}",
                forever(&format!(
                    "{count} (call $put (i32.const 0) (i32.const 4) (i32.const 0)
                      (i32.const 1048576))"
                ))
            ),
            QUOTA,
        ),
        rejected(
            "rows-without-end",
            "",
            &forever(&format!(
                "{count} (call $put (i32.const 0) (i32.const 4) (i32.const 0) (i32.const 4))"
            )),
            OUT_OF_FUEL,
        ),
        // Allowed, but if it is repeated, it fills the disk of a node that does not clean up. The
        // first byte of the first row counts the commands, so that every command changes all rows.
        answered(
            "overwrites-8-mb",
            "",
            &format!(
                "{megabytes} (call $get (i32.const 0) (i32.const 4) (i32.const 512))
                (memory.fill (i32.const 1048576)
                  (i32.add (i32.const 1) (i32.load8_u (i32.load (i32.const 516))))
                  (i32.const 1048576))
                (loop $again
                  (call $put (i32.const 0) (i32.const 4) (i32.const 1048576) (i32.const 1048576))
                  {count} (br_if $again (i32.lt_u (local.get $n) (i32.const 8))))"
            ),
            Vec::new(),
        ),
    ]
}

/// Modules that try to get different results on different replicas, or to keep data between calls.
fn answers() -> Vec<Hostile> {
    let reply = "(i32.store offset=4 (local.get $out) (i32.const 0))";
    let length =
        |bytes: usize| format!("{reply} (i32.store offset=8 (local.get $out) (i32.const {bytes}))");
    let (nans, nan_reply) = nans();
    let remembers = format!(
        "(global.set $seen (i32.add (global.get $seen) (i32.const 1)))
        (i32.store (i32.const 0) (global.get $seen)) {}",
        length(4)
    );
    // Reads new memory before writing to it. Another module may have used the same memory before.
    let reads_new_memory = format!(
        "(drop (memory.grow (i32.const 900)))
        (local.set $n (i32.const 131072))
        (loop $again
          (local.set $x (i64.or (local.get $x) (i64.load (local.get $n))))
          (i64.store (local.get $n) (i64.const -1))
          (local.set $n (i32.add (local.get $n) (i32.const 8)))
          (br_if $again (i32.lt_u (local.get $n) (i32.const 58720256))))
        (i64.store (i32.const 0) (local.get $x)) {}",
        length(8)
    );
    let simd = format!(
        "(local.set $v (f32x4.div (v128.const f32x4 0 1 -0 3) (v128.const f32x4 0 0 0 2)))
        (v128.store (i32.const 0) (local.get $v))
        (v128.store (i32.const 16) (i8x16.swizzle
          (v128.const i8x16 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15)
          (v128.const i8x16 15 14 13 12 11 10 9 8 7 6 5 4 3 2 16 255)))
        {}",
        length(32)
    );
    let mut simd_reply = Vec::new();
    for lane in [NAN32, 0x7f80_0000, NAN32, 1.5_f32.to_bits()] {
        simd_reply.extend(lane.to_le_bytes());
    }
    simd_reply.extend([15, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 0, 0]);
    let nested = format!("{}{}", "(block ".repeat(4_000), ")".repeat(4_000));
    vec![
        answered("nan-bits", "", &format!("{nans} {}", length(nan_reply.len())), nan_reply),
        answered("simd", "", &simd, simd_reply),
        answered(
            "remembers-in-memory",
            "(global $seen (mut i32) (i32.const 0))",
            &remembers,
            1_u32.to_le_bytes().to_vec(),
        ),
        answered("looks-at-old-memory", "", &reads_new_memory, 0_u64.to_le_bytes().to_vec()),
        answered("nests-4000-blocks", "", &nested, Vec::new()),
    ]
}

/// Returns code that stores NaNs from many different operations from address 0 on, and the expected
/// bytes.
fn nans() -> (String, Vec<u8>) {
    // Load the operands from memory, so that the compiler cannot compute the results: 0, a
    // signalling NaN, and a quiet NaN with payload.
    let (zero, signalling, quiet) =
        ("(f64.load (i32.const 512))", "(f64.load (i32.const 520))", "(f64.load (i32.const 528))");
    let quiet32 = "(f32.load (i32.const 536))";
    let mut text = "(f64.store (i32.const 512) (f64.const 0))
        (i64.store (i32.const 520) (i64.const 0x7ff4dead00000001))
        (i64.store (i32.const 528) (i64.const 0xfffcbeef00000002))
        (i32.store (i32.const 536) (i32.const 0xffc0beef))"
        .to_owned();
    let wide = [
        format!("(f64.div {zero} {zero})"),
        "(f64.div (f64.const 0) (f64.const 0))".to_owned(),
        format!("(f64.sub (f64.const inf) (f64.add (f64.const inf) {zero}))"),
        format!("(f64.sqrt (f64.sub {zero} (f64.const 1)))"),
        format!("(f64.add {signalling} (f64.const 1))"),
        format!("(f64.add {quiet} {signalling})"),
        format!("(f64.add {signalling} {quiet})"),
        format!("(f64.mul {quiet} (f64.const -1))"),
        format!("(f64.min {quiet} {zero})"),
        format!("(f64.max {zero} {signalling})"),
        format!("(f64.ceil {signalling})"),
        format!("(f64.nearest {quiet})"),
        format!("(f64.promote_f32 {quiet32})"),
        format!("(f64.promote_f32 (f32.demote_f64 {quiet}))"),
    ];
    let mut reply = Vec::new();
    for value in wide {
        writeln!(text, "(f64.store (i32.const {}) {value})", reply.len())
            .expect("writing to a String cannot fail");
        reply.extend(NAN64.to_le_bytes());
    }
    let narrow = [
        format!("(f32.demote_f64 {quiet})"),
        format!("(f32.add {quiet32} (f32.const 1))"),
        format!("(f32.floor {quiet32})"),
        "(f32x4.extract_lane 0 (f32x4.mul (f32x4.splat (f32.load (i32.const 536)))
          (f32x4.splat (f32.const 2))))"
            .to_owned(),
    ];
    for value in narrow {
        writeln!(text, "(f32.store (i32.const {}) {value})", reply.len())
            .expect("writing to a String cannot fail");
        reply.extend(NAN32.to_le_bytes());
    }
    // Negation is not an arithmetic operation: it must keep the other bits of the NaN on every CPU.
    writeln!(text, "(f64.store (i32.const {}) (f64.neg {signalling}))", reply.len())
        .expect("writing to a String cannot fail");
    reply.extend(0xfff4_dead_0000_0001_u64.to_le_bytes());
    (text, reply)
}
