//! Commands of the `bpf` system call for which aya has no function.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

const BPF_OBJ_GET: i32 = 7;
const BPF_PROG_TEST_RUN: i32 = 10;
const BPF_OBJ_GET_INFO_BY_FD: i32 = 15;
const BPF_LINK_DETACH: i32 = 34;
const BPF_F_TEST_SKB_CHECKSUM_COMPLETE: u32 = 1 << 2;

/// The part of `union bpf_attr` for BPF_PROG_TEST_RUN.
#[repr(C)]
#[derive(Default)]
struct TestRun {
    program: i32,
    return_value: u32,
    input_length: u32,
    output_length: u32,
    input: u64,
    /// The output, the number of runs, their duration, and the context.
    unused: [u64; 5],
    flags: u32,
    cpu: u32,
}

/// Runs `command`, and returns its result.
///
/// # Safety
/// `attributes` has the layout that the command expects, and all addresses in it are valid.
unsafe fn bpf<T>(command: i32, attributes: &mut T) -> io::Result<i32> {
    let address = std::ptr::from_mut(attributes);
    // SAFETY: as the caller promises.
    match unsafe { libc::syscall(libc::SYS_bpf, command, address, size_of::<T>()) } {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result as i32),
    }
}

/// Detaches the program of the link that is pinned at `pin`, like `bpftool link detach`.
///
/// # Errors
/// There is no link at `pin`, or the kernel cannot detach it.
pub fn detach_link(pin: &Path) -> io::Result<()> {
    let pin = CString::new(pin.as_os_str().as_bytes())?;
    // SAFETY: the first attribute of BPF_OBJ_GET is the address of the path, and the result is a
    // new descriptor. The only attribute of BPF_LINK_DETACH is the descriptor of the link.
    unsafe {
        let link = OwnedFd::from_raw_fd(bpf(BPF_OBJ_GET, &mut pin.as_ptr())?);
        bpf(BPF_LINK_DETACH, &mut link.as_raw_fd())?;
    }
    Ok(())
}

/// Runs a TC program on `frame`, as if a NIC had computed the checksum over the whole packet
/// (CHECKSUM_COMPLETE). Returns true if this checksum is still correct afterwards.
///
/// # Errors
/// [`io::ErrorKind::InvalidInput`] before Linux 6.11, which cannot run this test.
pub fn keeps_packet_sum(program: BorrowedFd<'_>, frame: &[u8]) -> io::Result<bool> {
    let mut test = TestRun {
        program: program.as_raw_fd(),
        input_length: frame.len() as u32,
        input: frame.as_ptr() as u64,
        flags: BPF_F_TEST_SKB_CHECKSUM_COMPLETE,
        ..TestRun::default()
    };
    // SAFETY: the layout is that of the command, and the only address is that of `frame`.
    match unsafe { bpf(BPF_PROG_TEST_RUN, &mut test) } {
        Err(error) if error.raw_os_error() == Some(libc::EBADMSG) => Ok(false),
        result => result.map(|_| true),
    }
}

/// The part of `struct bpf_prog_info` up to the functions.
#[repr(C)]
#[derive(Default)]
struct ProgramInfo {
    identity: [u32; 4],
    native_bytes: u32,
    code_bytes: u32,
    native_code: u64,
    code: u64,
    unused: [u32; 17],
    native_length_count: u32,
    native_addresses: u64,
    native_lengths: u64,
    type_information: u32,
    function_bytes: u32,
    functions: u64,
    function_count: u32,
    line_count: u32,
}

/// A function of a loaded program.
#[derive(Debug)]
pub struct TranslatedFunction {
    /// The ID of its type in the BTF of the object.
    pub type_id: u32,
    /// Its instructions. They refer to maps by their IDs.
    pub code: Vec<[u8; 8]>,
    /// The output of the JIT compiler. It is empty if there is none, or if the kernel hides it.
    pub native_code: Vec<u8>,
}

/// Returns the functions of `program` as the verifier has passed them to the JIT compiler, like
/// `bpftool prog dump xlated`.
///
/// # Errors
/// The kernel refuses the command.
pub fn translated_functions(program: BorrowedFd<'_>) -> io::Result<Vec<TranslatedFunction>> {
    // These are the verifier's limits.
    let mut code = vec![[0_u8; 8]; 1_000_000];
    let mut functions = [[0_u32; 2]; 256];
    let (mut native_code, mut native_lengths) = (vec![0_u8; 1 << 23], [0_u32; 256]);
    let mut info = ProgramInfo {
        native_bytes: native_code.len() as u32,
        native_code: native_code.as_mut_ptr() as u64,
        native_length_count: native_lengths.len() as u32,
        native_lengths: native_lengths.as_mut_ptr() as u64,
        code_bytes: size_of_val(&*code) as u32,
        code: code.as_mut_ptr() as u64,
        function_bytes: size_of_val(&functions[0]) as u32,
        functions: functions.as_mut_ptr() as u64,
        function_count: functions.len() as u32,
        ..ProgramInfo::default()
    };
    let (fd, length) = (program.as_raw_fd() as u32, size_of_val(&info) as u32);
    let mut attributes = [
        u64::from(fd) | u64::from(length) << 32,
        &raw mut info as u64,
    ];
    // SAFETY: the attributes are the descriptor, the length and the address of `info`. The addresses
    // in `info` are those of buffers with the given sizes.
    unsafe { bpf(BPF_OBJ_GET_INFO_BY_FD, &mut attributes) }?;
    code.truncate(info.code_bytes as usize / size_of_val(&code[0]));
    native_code.truncate(native_lengths.iter().sum::<u32>() as usize);
    let functions = functions[..info.function_count as usize].iter();
    let from_last = functions.zip(native_lengths).rev();
    let split = from_last.map(|(&[start, type_id], native_length)| TranslatedFunction {
        type_id,
        code: code.split_off(start as usize),
        native_code: native_code.split_off(native_code.len() - native_length as usize),
    });
    Ok(split.collect())
}
