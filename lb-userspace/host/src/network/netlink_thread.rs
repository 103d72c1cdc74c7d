//! The thread that sends the requests of rtnetlink.
//!
//! The kernel executes a request in the sender's thread, even on a non-blocking socket, and most requests
//! wait for the RTNL lock. In the agent's workers, that would stop the admin socket and the timers.

use std::io;

use parking_lot::Mutex;
use rtnetlink::Handle;
use tokio::runtime::{self, Builder, Runtime};

/// Returns the runtime of the thread, which starts with the first call.
pub(super) fn runtime() -> io::Result<runtime::Handle> {
    static RUNTIME: Mutex<Option<Runtime>> = Mutex::new(None);
    let mut slot = RUNTIME.lock();
    if let Some(runtime) = &*slot {
        return Ok(runtime.handle().clone());
    }
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name("netlink");
    Ok(slot.insert(builder.enable_all().build()?).handle().clone())
}

/// Opens a connection to rtnetlink, in the caller's network namespace.
pub fn connect() -> io::Result<Handle> {
    let runtime = runtime()?;
    let _context = runtime.enter();
    let (connection, handle, _) = rtnetlink::new_connection()?;
    runtime.spawn(connection);
    Ok(handle)
}

#[tokio::test]
async fn no_task_of_the_caller_sends_the_requests() {
    let handle = connect().unwrap();
    assert_eq!(runtime::Handle::current().metrics().num_alive_tasks(), 0);
    let loopback = super::next_hops::read_link(&handle, 1).await;
    assert!(loopback.unwrap().is_some());
}
