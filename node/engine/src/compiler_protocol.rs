//! The protocol between a node and the program `pgraft-compile`, and the limits of that program.
//! The answer begins with a status byte, which is also the exit code.

/// Status: success. The compiled code follows.
pub const COMPILED: u8 = 0;
/// Status: the component is invalid or cannot be compiled. An error message follows. Another
/// version of the compiler may accept the component.
pub const REFUSED: u8 = 1;
/// Status: this node cannot compile now. An error message follows.
pub const FAILED: u8 = 2;

/// Limit of the program's address space, in bytes. Compiling a guest of 12 MB took 830 MB.
pub const MEMORY_BYTES_MAX: u64 = 2 << 30;
/// Limit of the program's CPU time, in seconds. Compiling a guest of 12 MB took 65 s.
pub const CPU_SECONDS_MAX: u64 = 120;
/// How long a node waits for the program, in seconds. It is longer than the CPU time, because other
/// processes use the CPU too.
pub const WALL_SECONDS_MAX: u64 = 600;
/// Stack of the thread that compiles, in bytes.
pub const STACK_BYTES: usize = 64 << 20;
/// Maximum size of the compiled code. A guest of 12 MB has 80 MB of compiled code.
pub const CODE_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of an error message.
pub const ERROR_BYTES_MAX: usize = 4 << 10;

/// If this environment variable is set, the program keeps the priority of the node. It is not an
/// argument, because the program of an earlier release refuses arguments.
pub const URGENT_VARIABLE: &str = "PGRAFT_COMPILE_URGENT";
