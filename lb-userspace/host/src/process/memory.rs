//! Returns free memory to the operating system. Loading the kernel object needs about 25 MiB for a
//! moment, and glibc would keep them.

/// Releases the free pages of the heap that lie below later allocations.
pub fn release_free_pages() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function has no preconditions, and only touches free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Limits the free memory at the end of each thread's heap, which [`release_free_pages`] does not
/// reach. By default, glibc raises this limit to twice the largest block that was freed.
pub fn limit_free_pages() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function only changes settings of the allocator, under its lock.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 << 20);
    }
}
