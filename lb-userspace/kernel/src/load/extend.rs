//! Extends the running data path: loads the programs again with more features or larger maps, and
//! replaces the attached programs. All other maps are shared, so no connection notices this.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use lb_config::Config;
use lb_host::process::host_events::HostEvents;
use lb_host::process::memory::release_free_pages;
use tracing::info;

use super::attach::AttachContext;
use super::current::Instance;
use super::needs::Needs;
use super::object::{self, LoadedObject};
use super::pinned_objects::PinnedObjects;
use super::{Datapath, OpenError};
use crate::sockets;

/// Programs that are loaded, but not attached yet. Dropping them changes nothing.
pub struct Extension {
    object: LoadedObject,
    started: Instant,
}

impl Datapath {
    /// Loads programs that also meet `needs`, while the attached programs keep forwarding. Returns
    /// `None` if the attached programs meet the needs.
    ///
    /// # Errors
    /// The kernel rejects a map or a program. Nothing has changed then.
    pub fn load_extension(
        &mut self,
        needs: Needs,
        config: &Config,
        events: &HostEvents,
    ) -> Result<Option<Extension>, OpenError> {
        if self.needs.union(needs) == self.needs {
            return Ok(None);
        }
        let started = Instant::now();
        // In place of a missing pin, the new programs would get an empty map.
        self.restore_pins(events);
        if !self.pinned_objects.are_all_pinned(&self.pins) {
            let missing = io::ErrorKind::NotFound.into();
            return Err(OpenError::pin_directory(&self.pins)(missing));
        }
        let context = AttachContext {
            interfaces: &self.interfaces,
            pins: &self.pins,
            interface_claim: &self.interface_claim,
            cgroup: self.cgroup.as_ref(),
        };
        let is_loaded = |name: &str| self.ebpf.program(name).is_some_and(|p| p.fd().is_ok());
        let mut object = object::load(context, self.hook, config, self.needs, needs, is_loaded)?;
        object::load_programs_if(&mut object.ebpf, is_loaded)?;
        object::set_clock(&object.ebpf)?;
        Ok(Some(Extension { object, started }))
    }

    /// Replaces the attached programs. The caller must then open the replaced maps again.
    ///
    /// # Errors
    /// A map cannot be copied, or a program for cgroups cannot be replaced. The agent must end then,
    /// because some programs would not see its changes of the tables.
    pub async fn extend(
        &mut self,
        Extension { object, started }: Extension,
        events: &HostEvents,
    ) -> Result<(), OpenError> {
        object.resize.finish()?;
        (self.ebpf, self.needs) = (object.ebpf, object.needs);
        let instance = Instance::open(&self.ebpf, object.settings)?;
        self.instance.send_replace(Arc::new(instance));
        self.replace_on_nics(events).await;
        self.replace_reply_hooks().await;
        sockets::replace_programs(&self.ebpf, self.cgroup.as_ref(), &self.pins)?;
        let reopened = PinnedObjects::open(&self.pins, &self.ebpf);
        self.pinned_objects = reopened.map_err(OpenError::pin_directory(&self.pins))?;
        release_free_pages();
        info!(
            took_ms = started.elapsed().as_millis(),
            "replaced the kernel programs, for a new feature or for larger maps"
        );
        Ok(())
    }
}
