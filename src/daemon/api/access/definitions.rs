//! Connects requests to `registry::access`, which authorizes every edit in the registry writer.
//! Handlers run the same checks early, for dry runs and before side effects.

use std::path::Path;

use super::Caller;
use crate::admin::api::{ApiError, Role};
use crate::base::id::{ComponentName, InstanceId};
use crate::daemon::api::{ApiContext, change};
use crate::deploy::release::ProjectResources;
use crate::model::Component;
use crate::model::component::{ENGINE_SOCKET_PATHS, Workload};
use crate::registry::access::{self, Authors, Change, Principal, Token};
use crate::registry::rows::releases::ProjectSnapshot;

impl ApiContext {
    /// Finalizes a submitted definition: checks its host mounts and encrypts the image registry
    /// password.
    pub(in crate::daemon::api) fn complete(&self, new: &mut Component) -> Result<(), ApiError> {
        let old = self.catalog.read().component(&new.name).cloned();
        let old = old.as_ref().map(|old| &*old.value);
        self.check_host_access(new, old)?;
        self.catalog.seal_login(new).map_err(change::to_api_error)
    }

    /// Rejects a new host mount that would compromise the cluster, unless the definition opts in.
    fn check_host_access(&self, new: &Component, old: Option<&Component>) -> Result<(), ApiError> {
        if !matches!(&new.workload, Workload::Image(image) if !image.container.host_access && !image.container.privileged)
        {
            return Ok(());
        }
        let engines = ENGINE_SOCKET_PATHS
            .iter()
            .map(Path::new)
            .chain(self.engine.as_deref());
        let closed = Vec::from_iter(engines.map(|path| (path, "the Docker socket")));
        let closed = [
            &closed[..],
            &[
                (&*self.data_dir, "the node's data directory"),
                (&*self.socket, "the node's admin socket"),
            ],
        ]
        .concat();
        for path in new
            .host_paths()
            .filter(|path| old.is_none_or(|old| old.host_paths().all(|had| had != *path)))
        {
            if let Some((_, what)) = closed
                .iter()
                .find(|(one, _)| one.starts_with(path) || Path::new(path).starts_with(one))
            {
                let message = format!(
                    "component {}: mounting {path} exposes {what}, which grants control of the whole cluster",
                    new.name
                );
                return Err(ApiError::invalid(message).hint("if this is intended, add --host-access, or set `x-maelstrom: {host_access: true}` in the Compose file"));
            }
        }
        Ok(())
    }

    pub(super) fn token(&self, caller: &Caller) -> Token {
        let status = self.view.status();
        Token {
            name: caller
                .token
                .as_ref()
                .map(|(name, _)| name.clone())
                .unwrap_or_default(),
            only: caller.patterns().to_vec(),
            node_ports: status
                .nodes
                .values()
                .flat_map(|node| &node.ports)
                .copied()
                .collect(),
        }
    }

    /// The principal for the edits of the current request.
    pub(in crate::daemon::api) fn principal(&self) -> Result<Principal, ApiError> {
        let caller = Caller::current()?;
        match caller.role() {
            Role::Admin => Ok(Principal::Admin),
            Role::Deploy => Ok(Principal::Token(self.token(&caller))),
            Role::Certificates | Role::View => Err(caller.deny("make changes")),
        }
    }

    /// Checks that the caller may modify and invoke a component. Doing so confers the component's
    /// privileges.
    pub(super) fn may_use(&self, caller: &Caller, name: &ComponentName) -> Result<(), ApiError> {
        Ok(self.token(caller).may_use(&self.catalog.read(), name)?)
    }

    /// Checks that a component is within the caller's scope.
    pub(in crate::daemon::api) fn check_scope(&self, name: &ComponentName) -> Result<(), ApiError> {
        Caller::current()?.require("component", name.as_str())
    }

    /// Checks that the caller may exec into an instance. An instance of an earlier revision may
    /// have privileges that the current definition lacks.
    pub(in crate::daemon::api) fn may_enter(
        &self,
        component: &Component,
        id: &InstanceId,
    ) -> Result<(), ApiError> {
        let (caller, status) = (Caller::current()?, self.view.status());
        let current = self.catalog.read().fingerprint(component);
        let mut reports = status.instance_reports(&component.name);
        if caller.role() == Role::Admin
            || reports.any(|one| one.id == id.as_str() && one.fingerprint == current)
        {
            return Ok(());
        }
        Err(caller
            .deny(&format!(
                "exec into instance {id}, which runs an earlier revision"
            ))
            .hint("choose an instance of the current revision from `maelctl ps`"))
    }

    /// Checks that the registry writer would accept the change that `describe` builds.
    pub(in crate::daemon::api) fn preflight(
        &self,
        describe: impl FnOnce(&mut Change<'_>),
    ) -> Result<(), ApiError> {
        let (principal, definitions) = (self.principal()?, self.catalog.read());
        let mut change = Change::new(&definitions, &principal);
        describe(&mut change);
        Ok(change.check()?)
    }

    /// Checks that the caller may write this definition outside a release.
    pub(in crate::daemon::api) fn may_put(&self, new: &Component) -> Result<(), ApiError> {
        self.preflight(|change| change.set_component(new.name.clone(), Some(new.clone())))?;
        self.may_mount(new)
    }

    /// Checks that `new` may keep the fields of `old`, and returns their authors.
    pub(in crate::daemon::api) fn may_patch(
        &self,
        old: &Component,
        new: &Component,
    ) -> Result<Authors, ApiError> {
        let (principal, definitions) = (self.principal()?, self.catalog.read());
        let authors = definitions.authors.of_definition(old);
        if let principal @ Principal::Derived(_) = &principal.reusing(&authors) {
            let mut change = Change::new(&definitions, principal);
            change.set_component(new.name.clone(), Some(new.clone()));
            change.check()?;
        }
        Ok(authors)
    }

    /// Checks newly mounted volumes against those that the nodes report, which the registry lacks.
    fn may_mount(&self, new: &Component) -> Result<(), ApiError> {
        let caller = Caller::current()?;
        for volume in new.named_volumes().filter(|_| caller.role() != Role::Admin) {
            let is_mounted = self.catalog.read().components().any(|entry| {
                entry
                    .value
                    .named_volumes()
                    .any(|one| one.source == volume.source)
            });
            if !is_mounted {
                self.may_change_volume(&volume.source)?;
            }
        }
        Ok(())
    }

    /// Checks that the caller may make the changes that releasing `target` makes to these members.
    pub(in crate::daemon::api) fn may_release(
        &self,
        members: &ProjectResources,
        target: &ProjectSnapshot,
    ) -> Result<(), ApiError> {
        let principal = self.principal()?;
        members
            .components
            .iter()
            .try_for_each(|name| self.check_scope(name))?;
        access::check_release(&self.catalog.read(), &principal, members, target)
            .map_err(change::to_api_error)?;
        target.components.iter().try_for_each(|(name, wanted)| {
            let new = self.catalog.read().wanted(name, wanted);
            new.iter().try_for_each(|new| self.may_mount(new))
        })
    }

    /// Checks that the caller may change or remove every member of a project.
    pub(in crate::daemon::api) fn may_change_all(
        &self,
        members: &ProjectResources,
    ) -> Result<(), ApiError> {
        self.may_release(
            members,
            &ProjectSnapshot {
                prune: true,
                ..ProjectSnapshot::default()
            },
        )
    }
}
