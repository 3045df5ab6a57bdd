//! Connects requests to `registry::access`, which authorizes every edit in the registry writer.
//! Handlers run the same checks early, for dry runs and before side effects.

use std::collections::BTreeSet;
use std::path::Path;

use maelstrom_admin::api::{ApiError, Role};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::component::{ENGINE_SOCKET_PATHS, Workload};
use maelstrom_model::encrypted::Holder;
use maelstrom_registry::access::{Change, Principal, Token};
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;

use super::Caller;
use crate::api::ApiContext;

impl ApiContext {
    /// Finalizes a submitted definition: checks its host mounts and encrypts the image registry
    /// password.
    pub(in crate::api) fn complete(&self, new: &mut Component) -> Result<(), ApiError> {
        let old = self.catalog.definition(&new.name);
        self.check_host_access(new, old.as_deref())?;

        let holder = Holder::Component(new.name.clone());
        self.catalog
            .store_values(&holder, &mut new.env, &[].into())?;
        Ok(self.catalog.seal_login(new)?)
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
        let closed: Vec<_> = engines.map(|path| (path, "the Docker socket")).collect();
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
                .find(|(closed, _)| closed.starts_with(path) || Path::new(path).starts_with(closed))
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
            is_privileged: caller.grant().is_some_and(|grant| grant.is_privileged),
            node_ports: status
                .nodes
                .values()
                .flat_map(|node| &node.ports)
                .copied()
                .collect(),
        }
    }

    /// The principal for the edits of the current request.
    pub(in crate::api) fn principal(&self) -> Result<Principal, ApiError> {
        let caller = Caller::current()?;
        match caller.role() {
            Role::Admin => Ok(Principal::Admin),
            Role::Deploy => Ok(Principal::Token(self.token(&caller))),
            Role::Certificates | Role::View => Err(caller.deny("make changes")),
        }
    }

    /// Checks that the caller may run code in a component. The middleware's check is not enough,
    /// because the client decides how long after it the request body arrives.
    pub(in crate::api) fn may_run(&self, name: &ComponentName) -> Result<(), ApiError> {
        let Principal::Token(token) = self.principal()? else {
            return Ok(());
        };
        let definitions = self.catalog.read();
        Ok(token.may_change(&definitions, definitions.project_of(name))?)
    }

    /// Checks that the caller may exec into an instance. An instance of an earlier revision may
    /// have privileges that the current definition lacks.
    pub(in crate::api) fn may_enter(
        &self,
        component: &Component,
        id: &InstanceId,
    ) -> Result<(), ApiError> {
        let caller = Caller::current()?;
        let status = self.view.status();
        let current = self.catalog.read().fingerprint(component);
        let mut reports = status.instance_reports(&component.name);
        if caller.role() == Role::Admin
            || reports.any(|report| report.id == id.as_str() && report.fingerprint == current)
        {
            return Ok(());
        }

        Err(caller
            .deny(&format!(
                "exec into instance {id}, which runs an earlier definition"
            ))
            .hint("choose an instance of the current definition from `maelctl ps`"))
    }

    /// Checks that the registry writer would accept the change that `describe` builds.
    pub(in crate::api) fn preflight(
        &self,
        describe: impl FnOnce(&mut Change<'_>),
    ) -> Result<(), ApiError> {
        let principal = self.principal()?;
        let definitions = self.catalog.read();
        let mut change = Change::new(&definitions);
        describe(&mut change);
        Ok(change.check(&principal, Clock::wall())?)
    }

    /// Checks that the registry writer would let this release begin. Returns its
    /// [`Change::outside_references`].
    pub(in crate::api) fn may_release(
        &self,
        owner: &ReleaseOwner,
        target: &ProjectState,
    ) -> Result<BTreeSet<String>, ApiError> {
        let principal = self.principal()?;
        let definitions = self.catalog.read();
        let mut change = Change::new(&definitions);
        change.release(owner, target)?;
        change.check(&principal, Clock::wall())?;
        Ok(change.outside_references(Clock::wall()))
    }
}
