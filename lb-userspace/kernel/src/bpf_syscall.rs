//! System calls for BPF that aya does not offer: reading and deleting thousands of map entries at
//! once (`BPF_MAP_LOOKUP_BATCH`, `BPF_MAP_DELETE_BATCH`), and running a program on given data
//! (`BPF_PROG_RUN`).
//!
//! If entries are added or removed while a map is read, these entries may or may not be returned.
//! All other entries are returned.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

use aya_obj::generated::{bpf_attr, bpf_cmd};
use lb_common::tables::layout::Pod;

/// Iterates over the entries of a map in batches.
#[derive(Debug)]
pub struct MapWalk<'a, K, V> {
    map: BorrowedFd<'a>,
    keys: Vec<K>,
    values: Vec<V>,
    batch_size: usize,
    /// Number of values for each key: one, or in a per-CPU map one for each CPU.
    values_per_key: usize,
    /// Where the last batch ended: the number of a hash bucket, or the last index of an array. The
    /// kernel returns this value, and the next call passes it back to the kernel.
    position: Option<u32>,
    done: bool,
}

impl<'a, K: Pod, V: Pod> MapWalk<'a, K, V> {
    /// Iterates over `map`, in batches of about `batch_size` entries. Its keys and values must have
    /// the layout of `K` and `V`.
    pub fn new(map: &'a impl AsFd, batch_size: usize) -> Self {
        Self {
            map: map.as_fd(),
            keys: Vec::new(),
            values: Vec::new(),
            batch_size,
            values_per_key: 1,
            position: None,
            done: false,
        }
    }

    /// Iterates over a per-CPU map. `cpus` is the number of possible CPUs.
    pub fn per_cpu(map: &'a impl AsFd, batch_size: usize, cpus: usize) -> Self {
        Self {
            values_per_key: cpus,
            ..Self::new(map, batch_size)
        }
    }

    /// Continues at this `index` of an array.
    pub fn skip_to(&mut self, index: u32) {
        self.position = index.checked_sub(1);
        self.done = false;
    }

    /// Returns the next entries, each with all its values, or `None` at the end.
    ///
    /// # Errors
    /// The system call fails.
    pub fn next_rows(&mut self) -> io::Result<Option<impl Iterator<Item = (&K, &[V])>>> {
        if self.done {
            return Ok(None);
        }
        let count = self.read_batch()?;
        let rows = self.values.chunks(self.values_per_key);
        Ok(Some(self.keys.iter().zip(rows).take(count)))
    }

    /// Returns the next entries of a map with one value for each key, or `None` at the end.
    ///
    /// # Errors
    /// The system call fails.
    pub fn next_entries(&mut self) -> io::Result<Option<impl Iterator<Item = (&K, &V)>>> {
        let rows = self.next_rows()?;
        Ok(rows.map(|rows| rows.map(|(key, values)| (key, &values[0]))))
    }

    fn read_batch(&mut self) -> io::Result<usize> {
        loop {
            self.keys.reserve(self.batch_size);
            self.values.reserve(self.batch_size * self.values_per_key);
            let mut next = 0_u32;
            let mut attr = empty_attr();
            if let Some(position) = &self.position {
                attr.batch.in_batch = std::ptr::from_ref(position) as u64;
            }
            attr.batch.out_batch = std::ptr::from_mut(&mut next) as u64;
            attr.batch.keys = self.keys.as_mut_ptr() as u64;
            attr.batch.values = self.values.as_mut_ptr() as u64;
            attr.batch.count = u32::try_from(self.batch_size).unwrap_or(u32::MAX);
            attr.batch.map_fd = self.map.as_raw_fd() as u32;
            match bpf(bpf_cmd::BPF_MAP_LOOKUP_BATCH, &mut attr) {
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
                    // A single bucket contains more entries than fit into a batch, so use larger
                    // batches.
                    self.batch_size *= 2;
                    continue;
                }
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => self.done = true,
                Err(error) => return Err(error),
                Ok(_) => self.position = Some(next),
            }
            // SAFETY: the kernel wrote `count` keys, at most `batch_size`, and `values_per_key`
            // values for each, into memory reserved for them. Any bytes are valid for `Pod`.
            unsafe {
                let count = attr.batch.count as usize;
                self.keys.set_len(count);
                self.values.set_len(count * self.values_per_key);
                return Ok(count);
            }
        }
    }
}

/// Removes entries from the hash map `map`. Its keys must have the layout of `K`. Ignores keys that
/// do not exist.
///
/// # Errors
/// The system call fails.
pub fn delete_batch<K: Pod>(map: &impl AsFd, mut keys: &[K]) -> io::Result<()> {
    while !keys.is_empty() {
        let mut attr = empty_attr();
        attr.batch.keys = keys.as_ptr() as u64;
        attr.batch.count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
        attr.batch.map_fd = map.as_fd().as_raw_fd() as u32;
        let result = bpf(bpf_cmd::BPF_MAP_DELETE_BATCH, &mut attr);
        // SAFETY: this command uses the field `batch`.
        let count = unsafe { attr.batch.count } as usize;
        let deleted = match result {
            Ok(_) => count,
            // The kernel stops at a missing key. `count` is the number of keys before it.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => count + 1,
            Err(error) => return Err(error),
        };
        keys = keys.get(deleted..).unwrap_or_default();
    }
    Ok(())
}

/// Runs an XDP program with `input` as the packet, and returns its return value. The input must be
/// longer than an Ethernet header and shorter than a page.
///
/// # Errors
/// The system call fails.
pub fn run_program(program: &impl AsFd, input: &[u8]) -> io::Result<u32> {
    let mut attr = empty_attr();
    attr.test.prog_fd = program.as_fd().as_raw_fd() as u32;
    attr.test.data_size_in = u32::try_from(input.len()).map_err(io::Error::other)?;
    attr.test.data_in = input.as_ptr() as u64;
    attr.test.repeat = 1;
    bpf(bpf_cmd::BPF_PROG_RUN, &mut attr)?;
    // SAFETY: this command uses the field `test`.
    let return_value = unsafe { attr.test.retval };
    Ok(return_value)
}

/// Runs an XDP program on `frame`, as if the frame had arrived on the NIC `ifindex`. Returns the
/// program's return value and the resulting frame, which is stored in `output`.
///
/// # Errors
/// The system call fails, for example because the NIC does not exist.
pub fn run_on_frame<'a>(
    program: &impl AsFd,
    frame: &[u8],
    ifindex: u32,
    output: &'a mut [u8],
) -> io::Result<(u32, &'a [u8])> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    // The fields of `xdp_md`: data, data_end, data_meta, ingress_ifindex, rx_queue_index,
    // egress_ifindex.
    let context = [0, length, 0, ifindex, 0, 0];
    let mut attr = empty_attr();
    attr.test.prog_fd = program.as_fd().as_raw_fd() as u32;
    attr.test.data_size_in = length;
    attr.test.data_in = frame.as_ptr() as u64;
    attr.test.data_size_out = u32::try_from(output.len()).map_err(io::Error::other)?;
    attr.test.data_out = output.as_mut_ptr() as u64;
    attr.test.ctx_size_in = size_of_val(&context) as u32;
    attr.test.ctx_in = context.as_ptr() as u64;
    attr.test.repeat = 1;
    bpf(bpf_cmd::BPF_PROG_RUN, &mut attr)?;
    // SAFETY: this command uses the field `test`.
    let (return_value, length) = unsafe { (attr.test.retval, attr.test.data_size_out) };
    let frame = output.get(..length as usize);
    Ok((return_value, frame.unwrap_or_default()))
}

/// Returns attributes for [`bpf`] that are all zero.
pub(crate) const fn empty_attr() -> bpf_attr {
    // SAFETY: all fields of the union are integers, so zero is a valid value.
    unsafe { std::mem::zeroed() }
}

/// Calls bpf(2), and returns its result.
pub(crate) fn bpf(command: bpf_cmd, attr: &mut bpf_attr) -> io::Result<libc::c_long> {
    // SAFETY: the pointers in the attributes are 0, or point to caller-owned memory of the given
    // size.
    let status = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command as libc::c_long,
            std::ptr::from_mut(attr),
            size_of::<bpf_attr>(),
        )
    };
    if status < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(status)
}
