//! Starts an instance: prepares its files and directory, spawns its process and records it.

use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_model::Component;
use maelstrom_model::blob::Artifact;
use maelstrom_model::component::{Kind, Singleton, Workload};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions};

use super::command::{self, CommandRole};
use super::record::{InstanceDir, ProcessRecord};
use super::{Inner, capture, failed, file_limit, tree};
use crate::files::{FileAccess, SettingsFiles};
use crate::mesh_names::MeshNames;
use crate::{InstanceSpec, ProgressCallback, RunningInstance, RuntimeError, supervisor};

impl Inner {
    /// Fetches and unpacks a component's uploaded files, if it has any.
    pub(super) async fn fetch_files(
        &self,
        component: &Component,
        progress: &ProgressCallback,
    ) -> Result<Option<PathBuf>, RuntimeError> {
        let Some(digest) = command::command_of(component)?.files else {
            return Ok(None);
        };

        let blobs = self.blobs.get().and_then(Weak::upgrade).ok_or_else(|| {
            failed("storage for uploaded images and files is not available on this node".to_owned())
        })?;
        blobs
            .fetch(Artifact::Archive(digest), Arc::clone(progress))
            .await?;

        let path = on_disk(move || blobs.store().unpacked(digest))
            .await
            .ok_or_else(|| {
                failed("internal error: panic while unpacking the uploaded files".to_owned())
            })?;
        path.map(Some).map_err(|error| {
            failed(format!(
                "cannot unpack the uploaded files on this node: {error}"
            ))
        })
    }

    pub(super) fn start(
        self: &Arc<Self>,
        spec: &InstanceSpec,
        files: Option<&Path>,
    ) -> Result<RunningInstance, RuntimeError> {
        let component = &spec.component;
        let workload = command::command_of(component)?;

        let used_ports = self
            .running
            .lock()
            .values()
            .map(|running| running.record.address.port())
            .collect();
        let (listener, address) = command::listen(component, &used_ports)?;
        // Only jobs inherit the listener; other kinds bind the port themselves.
        let listener = (component.kind == Kind::Job).then_some(listener);

        let instance_dir = InstanceDir::of(&self.instances, &spec.id);
        let io = |error: io::Error| {
            failed(format!(
                "cannot prepare {}: {error}",
                instance_dir.0.display()
            ))
        };
        instance_dir.remove().map_err(io)?;
        self.reserve.release_if_full();
        instance_dir
            .create(workload.cwd.is_none(), files)
            .inspect_err(|_| instance_dir.clear())
            .map_err(io)?;

        let settings_files = self
            .files
            .write_files(spec, FileAccess::Daemon, MeshNames::of(spec));
        let started = settings_files.and_then(|settings_files| {
            // No other host process runs under a lease.
            if component.singleton == Singleton::Strict {
                self.files.record(&spec.id, None)?;
            }
            self.spawn(spec, (address, listener), &instance_dir, &settings_files)
        });
        if started.is_err() {
            self.files.remove(&spec.id);
            instance_dir.clear();
            return started;
        }

        if !component.uses.is_empty()
            && let Err(why) = supervisor::may_mount()
        {
            self.note(
                &spec.id,
                format!(
                    "cannot mount a per-instance /etc/hosts, so this instance can discover other \
                     components only through environment variables such as DB_HOST and DB_PORT: \
                     {why}"
                ),
            );
        }
        started
    }

    fn spawn(
        self: &Arc<Self>,
        spec: &InstanceSpec,
        (address, listener): (SocketAddr, Option<TcpListener>),
        instance_dir: &InstanceDir,
        settings_files: &SettingsFiles,
    ) -> Result<RunningInstance, RuntimeError> {
        let mut command = command::build(
            spec,
            &self.owner,
            &self.supervisor_key,
            address,
            instance_dir,
            settings_files,
            CommandRole::Instance,
        )?;
        if let Some(listener) = listener {
            command.stdin(OwnedFd::from(listener));
        }

        let cannot_prepare = |error: io::Error| {
            failed(format!(
                "cannot prepare {}: {error}",
                instance_dir.0.display()
            ))
        };
        let (out, err) = capture::create(instance_dir).map_err(cannot_prepare)?;
        let newest_descriptor = u64::try_from(err.as_raw_fd()).unwrap_or(u64::MAX);
        let child = file_limit::spawn(command.stdout(out).stderr(err), newest_descriptor)
            .map_err(|error| command::explain(&command, &error))?;

        // Do not reap here: the PID must not be reused before the watcher reads the exit status.
        let raw = i32::try_from(child.id()).unwrap_or_default();
        drop(child);
        let Some(pid) = Pid::from_raw(raw) else {
            return Err(failed(
                "cannot get the PID of the started process".to_owned(),
            ));
        };

        tree::set_mark(pid, &spec.id);
        // The daemon may be protected from the OOM killer; its components must not be.
        _ = fs::write(format!("/proc/{raw}/oom_score_adj"), "0");

        let started = self.watch_new(spec, address, instance_dir, pid);
        if started.is_err() {
            _ = rustix::process::kill_process_group(pid, Signal::KILL);
            _ = rustix::process::waitid(WaitId::Pid(pid), WaitIdOptions::EXITED);
        }
        started
    }

    /// Builds a command with an instance's environment, files and working directory.
    pub(super) fn auxiliary_command(
        &self,
        spec: &InstanceSpec,
        started: SocketAddr,
        argv: Vec<String>,
    ) -> Result<std::process::Command, RuntimeError> {
        let mut component = Component::clone(&spec.component);
        if let Workload::Command(workload) = &mut component.workload {
            workload.argv = argv;
        }
        // Run the auxiliary command as a worker: unlike a job or function, it does not wait for an
        // event.
        component.kind = Kind::Worker;
        let spec = InstanceSpec {
            component: Arc::new(component),
            ..spec.clone()
        };

        let instance_dir = InstanceDir::of(&self.instances, &spec.id);
        let owner = &self.owner;
        let settings_files = self.files.placed(&spec);
        command::build(
            &spec,
            owner,
            &self.supervisor_key,
            started,
            &instance_dir,
            &settings_files,
            CommandRole::Auxiliary,
        )
    }

    fn watch_new(
        self: &Arc<Self>,
        spec: &InstanceSpec,
        address: SocketAddr,
        instance_dir: &InstanceDir,
        pid: Pid,
    ) -> Result<RunningInstance, RuntimeError> {
        let raw = pid.as_raw_nonzero().get();
        let start = tree::stat(raw)
            .map(|stat| stat.starttime)
            .unwrap_or_default();
        let record = ProcessRecord {
            id: spec.id.clone(),
            version: spec.version.clone(),
            owner: self.owner,
            address,
            pid: raw,
            start,
            boot: tree::boot_id(),
            started_at: Some(Clock::wall()),
        };

        instance_dir.write(&record).map_err(|error| {
            failed(format!(
                "cannot write to {}: {error}",
                instance_dir.0.display()
            ))
        })?;

        let handle = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::NONBLOCK)
            .map_err(|error| failed(format!("cannot monitor process {raw}: {error}")))?;
        self.watch(record, pid, handle, instance_dir.clone(), false)?;
        Ok(RunningInstance {
            address,
            handle: raw.to_string(),
            warnings: Default::default(),
        })
    }
}
