//! BPF arrays that are mapped into the memory of this process. With system calls, each access to an
//! element would take about a microsecond.

use core::ptr::NonNull;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};

use aya::maps::MapData;

/// A BPF array, mapped into memory. The kernel program and other processes read and write its
/// elements at the same time.
#[derive(Debug)]
pub struct Mapped<T> {
    first: NonNull<T>,
    count: u32,
    element_size: usize,
}

// SAFETY: the mapping belongs to the process and not to a thread. This type only returns pointers.
// The code that uses them is responsible for its accesses.
unsafe impl<T> Send for Mapped<T> {}

// SAFETY: the mapping belongs to the process, and this type only returns pointers.
unsafe impl<T> Sync for Mapped<T> {}

impl<T> Mapped<T> {
    /// Maps `map`, which was created with BPF_F_MMAPABLE.
    ///
    /// # Errors
    /// The system call failed, or the size of an element, rounded up to 8 bytes, differs from the
    /// size of `T`.
    pub fn of(map: &MapData) -> io::Result<Self> {
        let mapped = Self::of_padded(map)?;
        match mapped.element_size == size_of::<T>() {
            true => Ok(mapped),
            false => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Like [`Self::of`], but an element may have more bytes after its `T`.
    ///
    /// # Errors
    /// The system call failed, or an element is smaller than `T`.
    pub fn of_padded(map: &MapData) -> io::Result<Self> {
        let info = map.info().map_err(io::Error::other)?;
        let element_size = info.value_size().next_multiple_of(8) as usize;
        if element_size < size_of::<T>() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let count = info.max_entries();
        // SAFETY: a new mapping, at an address that the kernel selects, with the size of all
        // elements of the map.
        let first = unsafe {
            libc::mmap(
                core::ptr::null_mut(),
                count as usize * element_size,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                map.fd().as_fd().as_raw_fd(),
                0,
            )
        };
        if first == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let first = NonNull::new(first.cast()).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self {
            first,
            count,
            element_size,
        })
    }

    /// Returns the number of elements.
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Returns the size of an element in bytes.
    pub const fn element_size(&self) -> usize {
        self.element_size
    }

    /// Returns a pointer to an element, or `None` if the index is too large.
    pub fn get(&self, index: u32) -> Option<NonNull<T>> {
        // SAFETY: the mapping has `count` elements.
        (index < self.count)
            .then(|| unsafe { self.first.byte_add(index as usize * self.element_size) })
    }
}

impl<T> Drop for Mapped<T> {
    fn drop(&mut self) {
        let bytes = self.count as usize * self.element_size;
        // SAFETY: the mapping belongs to this value, and its pointers are not used any more.
        unsafe { libc::munmap(self.first.as_ptr().cast(), bytes) };
    }
}
