//! Plain data, which can be copied from and to bytes.

/// Plain data: `repr(C)` or `repr(transparent)`, no padding, and every bit pattern is a valid
/// value. Such a value can be copied from and to bytes.
///
/// # Safety
/// The type must have these properties. `tables/layout.rs` checks them for each struct.
pub unsafe trait Pod: Copy {}

// SAFETY: an integer has no padding, and every bit pattern is a valid integer.
unsafe impl Pod for u32 {}

// SAFETY: an integer has no padding, and every bit pattern is a valid integer.
unsafe impl Pod for u64 {}

// SAFETY: an integer has no padding, and every bit pattern is a valid integer.
unsafe impl Pod for u16 {}

// SAFETY: an integer has no padding, and every bit pattern is a valid integer.
unsafe impl Pod for u8 {}

// SAFETY: an array has no padding between its elements.
unsafe impl<T: Pod, const N: usize> Pod for [T; N] {}

/// Returns the bytes of a value.
pub fn bytes_of<T: Pod>(value: &T) -> &[u8] {
    // SAFETY: plain data has no padding, so all bytes are initialized; the borrow keeps the value
    // alive and unchanged.
    unsafe { core::slice::from_raw_parts(core::ptr::from_ref(value).cast(), size_of::<T>()) }
}

/// Returns the bytes of a value, to change them.
#[inline(always)]
pub(crate) fn bytes_of_mut<T: Pod>(value: &mut T) -> &mut [u8] {
    // SAFETY: plain data has no padding, and every bit pattern is a valid value; the borrow excludes
    // other references.
    unsafe { core::slice::from_raw_parts_mut(core::ptr::from_mut(value).cast(), size_of::<T>()) }
}

/// Returns `number` unchanged. In the kernel program, the compiler knows nothing about the result,
/// so it leaves the code before and after this call as it is.
#[inline(always)]
pub fn opaque(number: u32) -> u32 {
    #[cfg(target_arch = "bpf")]
    {
        let mut number = number;
        // SAFETY: changes nothing, not even the register.
        unsafe {
            core::arch::asm!("{0} = {0}", inout(wreg) number, options(nomem, nostack));
        }
        number
    }
    #[cfg(not(target_arch = "bpf"))]
    number
}

/// Returns `number` plus 1. As with [`opaque`], the compiler knows nothing about the result.
#[inline(always)]
pub(crate) fn opaque_successor(number: u64) -> u64 {
    #[cfg(target_arch = "bpf")]
    {
        let mut number = number;
        // SAFETY: only changes the register.
        unsafe { core::arch::asm!("{0} += 1", inout(reg) number, options(nomem, nostack)) };
        number
    }
    #[cfg(not(target_arch = "bpf"))]
    (number + 1)
}

/// Reads a value from the first bytes of `bytes`. Returns `None` if there are too few.
pub fn read_from<T: Pod>(bytes: &[u8]) -> Option<T> {
    if bytes.len() < size_of::<T>() {
        return None;
    }
    // SAFETY: there are enough bytes (checked above), every bit pattern is a valid value, and the
    // read needs no alignment.
    Some(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

/// Returns a reference to the start of `words` as a `T`. Returns `None` if there are too few words.
///
/// # Panics
/// If `T` needs a greater alignment than a word.
pub fn view<T: Pod>(words: &mut [u16]) -> Option<&mut T> {
    assert!(align_of::<T>() <= align_of::<u16>());
    if size_of_val(words) < size_of::<T>() {
        return None;
    }
    // SAFETY: there are enough bytes and they are aligned (checked above), there is no other
    // borrow, and every bit pattern is valid for both types.
    Some(unsafe { &mut *words.as_mut_ptr().cast() })
}

/// Joins two 16-bit words into the 32-bit word that has the same bytes in memory.
#[inline(always)]
pub(crate) const fn join([first, second]: [u16; 2]) -> u32 {
    if cfg!(target_endian = "little") {
        first as u32 | (second as u32) << 16
    } else {
        (first as u32) << 16 | second as u32
    }
}

/// Splits a 32-bit word. The inverse of [`join`].
#[inline(always)]
pub(crate) const fn split(word: u32) -> [u16; 2] {
    if cfg!(target_endian = "little") {
        [word as u16, (word >> 16) as u16]
    } else {
        [(word >> 16) as u16, word as u16]
    }
}

/// Returns the bytes of `value` as another type of the same size.
#[inline(always)]
pub(crate) const fn cast<T: Pod, U: Pod>(value: T) -> U {
    const { assert!(size_of::<T>() == size_of::<U>()) };
    // SAFETY: the sizes are equal, `T` has no padding, and every bit pattern is a valid `U`.
    unsafe { core::mem::transmute_copy(&value) }
}

/// Returns the 32-bit word at `OFFSET` bytes in a header of a packet.
///
/// In the kernel, this is one instruction. The compiler would use four, because it only knows that
/// a header begins at an even address.
#[inline(always)]
pub(crate) fn load_word<const OFFSET: usize, T: Pod>(header: &T) -> u32 {
    const { assert!(OFFSET + size_of::<u32>() <= size_of::<T>()) };
    let word;
    #[cfg(target_arch = "bpf")]
    // SAFETY: the word is within `header`.
    unsafe {
        core::arch::asm!(
            "{word} = *(u32 *)({header} + {offset})",
            word = lateout(wreg) word,
            header = in(reg) header,
            offset = const OFFSET,
            options(pure, readonly, nostack),
        );
    }
    #[cfg(not(target_arch = "bpf"))]
    // SAFETY: the word is within `header`, which has no padding.
    unsafe {
        let start = core::ptr::from_ref(header).byte_add(OFFSET);
        word = start.cast::<u32>().read_unaligned();
    }
    word
}

/// Writes the 32-bit word at `OFFSET` bytes in a header of a packet: see [`load_word`].
#[inline(always)]
pub(crate) fn store_word<const OFFSET: usize, T: Pod>(header: &mut T, word: u32) {
    const { assert!(OFFSET + size_of::<u32>() <= size_of::<T>()) };
    #[cfg(target_arch = "bpf")]
    // SAFETY: the word is within `header`, and every bit pattern is a valid header.
    unsafe {
        core::arch::asm!(
            "*(u32 *)({header} + {offset}) = {word}",
            word = in(wreg) word,
            header = in(reg) header,
            offset = const OFFSET,
            options(nostack),
        );
    }
    #[cfg(not(target_arch = "bpf"))]
    // SAFETY: the word is within `header`, and every bit pattern is a valid header.
    unsafe {
        let start = core::ptr::from_mut(header).byte_add(OFFSET);
        start.cast::<u32>().write_unaligned(word);
    }
}

/// Returns an IPv6 address in a packet as words: see [`load_word`].
#[inline(always)]
pub(crate) fn load_words(from: &[[u16; 2]; 4]) -> [u32; 4] {
    [
        load_word::<0, _>(from),
        load_word::<4, _>(from),
        load_word::<8, _>(from),
        load_word::<12, _>(from),
    ]
}

/// Writes an IPv6 address to a packet. The inverse of [`load_words`].
#[inline(always)]
pub(crate) fn store_words(to: &mut [[u16; 2]; 4], [a, b, c, d]: [u32; 4]) {
    store_word::<0, _>(to, a);
    store_word::<4, _>(to, b);
    store_word::<8, _>(to, c);
    store_word::<12, _>(to, d);
}
