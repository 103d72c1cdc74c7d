//! Global functions, which are exported. The verifier checks a global function only once, whereas
//! it checks any other function again for each possible state of its callers. But in a global
//! function, the verifier knows nothing about the caller's data. So global functions only take and
//! return integers.

use lb_common::tables::layout::Pod;
use lb_common::wire::addr::Address;

/// Defines an associated function that calls a global function with the same name and `$suffix`.
macro_rules! global {
    ($suffix:literal; fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty $body:block) => {
        #[inline(always)]
        fn $name($($argument: $type),*) -> $result {
            #[inline(never)]
            #[unsafe(export_name = concat!(stringify!($name), $suffix))]
            extern "C" fn $name($($argument: $type),*) -> $result $body
            $name($($argument),*)
        }
    };
}

/// Defines a global function like `global!`, for a function that takes the words of a key. Each
/// word is an argument. The last word of a key is a `u32`: with a `u64`, the functions need more
/// stack than there is.
macro_rules! global_with_key {
    ($suffix:literal, $address:ty, [$($word:ident: $type:ty),+];
     fn $name:ident -> $result:ty = $function:expr) => {
        #[inline(always)]
        fn $name(key: <$address as Address>::KeyWords) -> $result {
            #[inline(never)]
            #[unsafe(export_name = concat!(stringify!($name), $suffix))]
            extern "C" fn $name($($word: $type),+) -> $result {
                $function([$($word as u64),+])
            }
            let [$($word),+] = key;
            $name($($word as $type),+)
        }
    };
}

pub(crate) use {global, global_with_key};

/// Reinterprets `words` as a `T`, which is a key, or a longer value that begins with a key.
#[inline(always)]
pub fn from_words<A: Address, T: Pod>(words: A::KeyWords) -> T {
    const { assert!(size_of::<T>() <= size_of::<A::KeyWords>()) };
    // SAFETY: there are enough words (asserted above), and every bit pattern is a valid value.
    unsafe { core::mem::transmute_copy(&words) }
}
