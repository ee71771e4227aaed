//! Marks the incarnation of a node whose id was added and removed before.
//!
//! The earlier removal is still in the log, and members that are behind take it for the last word.
//! The mark tells the node and its peers that it is not.

/// The upper bits of a marked incarnation. The others stay random.
const MARK: u128 = 0x7265_7573_6564 << RANDOM_BITS;
const RANDOM_BITS: u32 = 80;

/// Returns the incarnation with the mark.
pub const fn mark(incarnation: u128) -> u128 {
    MARK | (incarnation % (1 << RANDOM_BITS))
}

/// Whether the incarnation has the mark.
pub const fn is_marked(incarnation: u128) -> bool {
    mark(incarnation) == incarnation
}
