//! Reads and writes one integer field in the bytes of a C structure. PostgreSQL stores its
//! structures as they are in memory, so the byte order is that of this computer.

use std::marker::PhantomData;

/// A field of type `T`.
#[derive(Clone, Copy)]
pub struct Field<T> {
    pub offset: usize,
    integer: PhantomData<T>,
}

impl<T> Field<T> {
    pub(crate) const fn at(offset: usize) -> Field<T> {
        Field { offset, integer: PhantomData }
    }

    /// The same field, counted from an outer structure that contains its structure at `offset`.
    pub fn nested_at(self, offset: usize) -> Field<T> {
        Field::at(offset + self.offset)
    }
}

macro_rules! accessors {
    ($($integer:ty),*) => {$(
        impl Field<$integer> {
            /// Returns `None` if the structure is too short.
            pub fn read(self, structure: &[u8]) -> Option<$integer> {
                Some(<$integer>::from_ne_bytes(*structure.get(self.offset..)?.first_chunk()?))
            }

            /// # Panics
            /// If the structure is too short.
            pub fn write(self, structure: &mut [u8], value: $integer) {
                let bytes = value.to_ne_bytes();
                structure[self.offset..][..bytes.len()].copy_from_slice(&bytes);
            }
        }
    )*};
}

accessors!(u8, u16, u32, u64);

/// Reads an array of `uint32`. An incomplete last element is ignored.
pub(crate) fn read_u32_array(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect()
}
