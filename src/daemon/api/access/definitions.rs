//! Authorization of definition contents. Prevents a `deploy` token from gaining host privileges or
//! reaching resources outside its name scope.

use std::path::Path;

use http::Method;

use super::Caller;
use crate::admin::api::{ApiError, Role};
use crate::base::id::{ComponentName, InstanceId};
use crate::daemon::api::{ApiContext, change};
use crate::deploy::release::ProjectResources;
use crate::model::cfg::{CfgKey, CfgName};
use crate::model::component::{Command, Kind, User, VolumeKind, Workload};
use crate::model::source::Trigger;
use crate::model::{Component, Source};
use crate::registry::rows::Definitions;
use crate::registry::rows::releases::ProjectSnapshot;

/// Well-known container engine socket paths.
const ENGINE_SOCKET_PATHS: [&str; 3] = [
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/run/containerd",
];

/// The lowest unprivileged port.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

fn program(component: &Component) -> Option<&Command> {
    match &component.workload {
        Workload::Command(program) => Some(program),
        Workload::Image(_) => None,
    }
}

/// The components that `component` calls or triggers.
fn callees(component: &Component) -> impl Iterator<Item = &ComponentName> {
    let used = component.uses.iter().map(|one| &one.component);
    used.chain(&component.before).chain(&component.dead_letter)
}

impl ApiContext {
    /// Finalizes a submitted definition: sets a command's default user and encrypts the image
    /// registry password.
    pub(in crate::daemon::api) fn complete(&self, new: &mut Component) -> Result<(), ApiError> {
        let old = self.catalog.read().component(&new.name).cloned();
        let old = old.as_ref().map(|old| &*old.value);
        if let Workload::Command(Command {
            user: user @ None,
            cwd,
            ..
        }) = &mut new.workload
        {
            *user = match (old.and_then(program), Caller::current()?.role()) {
                (Some(old), _) if old.user == Some(User::Own) => Some(User::Own),
                (Some(old), Role::View | Role::Deploy)
                    if old.user != Some(User::Auto) || old.cwd == *cwd =>
                {
                    old.user.clone()
                }
                (_, Role::View | Role::Deploy) => Some(User::Own),
                (_, Role::Admin) => Some(User::Auto),
            };
        }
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
        let closed =
            Vec::from_iter(engines.map(|path| (path, "the socket of the container engine")));
        let closed = [
            &closed[..],
            &[
                (&*self.data_dir, "the data directory of the node"),
                (&*self.socket, "the socket of the node"),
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
                    "component {}: the mount of {path} has {what}, and with it the whole cluster",
                    new.name
                );
                return Err(ApiError::invalid(message).hint("if that is meant, add --host-access; in a compose file `x-maelstrom: {host_access: true}`"));
            }
        }
        Ok(())
    }

    fn check_privileges(&self, caller: &Caller, component: &Component) -> Result<(), ApiError> {
        let has_users = self
            .view
            .status()
            .nodes
            .values()
            .all(|node| !node.shares_user);
        let Some(privilege) = component.privilege(has_users) else {
            return Ok(());
        };
        let name = &component.name;
        let hint = match program(component) {
            Some(_) => format!(
                "that needs the role admin, who can also change it: `maelctl comp set {name} --user own`"
            ),
            None => "that needs the role admin".to_owned(),
        };
        Err(caller
            .deny(&format!("change or run component {name} with {privilege}"))
            .hint(hint))
    }

    /// Checks that the caller may modify and invoke a component. Doing so confers the component's
    /// privileges.
    pub(super) fn may_use(&self, caller: &Caller, name: &ComponentName) -> Result<(), ApiError> {
        caller.require("component", name.as_str())?;
        let current = self.catalog.read().component(name).cloned();
        current.map_or(Ok(()), |current| {
            self.check_privileges(caller, &current.value)
        })
    }

    /// Like `may_use` for the current caller. Admins are always allowed.
    pub(in crate::daemon::api) fn may_change(&self, name: &ComponentName) -> Result<(), ApiError> {
        let caller = Caller::current()?;
        match caller.role() {
            Role::Admin => Ok(()),
            Role::View | Role::Deploy => self.may_use(&caller, name),
        }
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
                "enter instance {id}, which is of an earlier revision"
            ))
            .hint("name an instance of the current one; `maelctl ps` lists them"))
    }

    /// Checks that the caller may write to a volume, which gives control over the components that
    /// mount it.
    fn may_fill(
        &self,
        caller: &Caller,
        definitions: &Definitions,
        volume: &str,
    ) -> Result<(), ApiError> {
        let all = definitions.components().map(|entry| &*entry.value);
        let mut users = all.filter(|one| one.volumes.iter().any(|mount| mount.source == volume));
        users.try_for_each(|user| self.check_privileges(caller, user))
    }

    pub(super) fn may_use_setting(
        &self,
        caller: &Caller,
        method: &Method,
        owner: Option<&ComponentName>,
        name: &str,
    ) -> Result<(), ApiError> {
        let Ok(name) = name.parse::<CfgName>() else {
            return Ok(());
        };
        let users = Vec::from_iter(self.catalog.read().settings.named_by(&name).cloned());
        match owner {
            None if !caller.has_all() => Err(caller
                .deny("use a setting for all components")
                .hint("add --component NAME")),
            None if method != Method::GET => {
                users.iter().try_for_each(|user| self.may_use(caller, user))
            }
            // Deny deleting a component-scoped setting that is in use, because the component would
            // fall back to the shared setting of that name.
            Some(owner)
                if method == Method::DELETE && !caller.has_all() && users.contains(owner) =>
            {
                Err(caller.deny(&format!("remove {name} while component {owner} names it")))
            }
            None | Some(_) => Ok(()),
        }
    }

    /// Checks that the caller may write this definition outside a release.
    pub(in crate::daemon::api) fn may_put(&self, new: &Component) -> Result<(), ApiError> {
        self.may_put_with(&Caller::current()?, new, |definitions, key| {
            definitions.settings.get(key).is_some()
        })
    }

    /// Authorizes a definition. `is_own` reports whether a component-scoped setting will exist.
    fn may_put_with(
        &self,
        caller: &Caller,
        new: &Component,
        is_own: impl Fn(&Definitions, &CfgKey) -> bool,
    ) -> Result<(), ApiError> {
        if caller.role() == Role::Admin {
            return Ok(());
        }
        self.may_use(caller, &new.name)?;
        self.check_privileges(caller, new)?;
        // The caller must also be authorized for the pre-deploy job, if any.
        new.before
            .iter()
            .try_for_each(|job| self.may_use(caller, job))?;
        let definitions = self.catalog.read();
        let old = definitions.component(&new.name).map(|entry| &*entry.value);
        if let Some(program) = program(new).filter(|new| new.user != Some(User::Own)) {
            // With the user `auto`, the working directory determines the effective user, so it must
            // be unchanged too.
            let is_kept = |old: &Command| {
                old.user == program.user && (old.user != Some(User::Auto) || old.cwd == program.cwd)
            };
            if !old.and_then(self::program).is_some_and(is_kept) {
                let hint = format!(
                    "use --user own, or let an admin name the user once: `maelctl comp set {} --user USER`",
                    new.name
                );
                return Err(caller
                    .deny("choose the user of a program, also not by its folder")
                    .hint(hint));
            }
        }
        let ours = || {
            definitions
                .components()
                .map(|entry| &*entry.value)
                .filter(|one| caller.has(one.name.as_str()))
        };
        let had =
            |name: &str| ours().any(|one| one.named_volumes().any(|volume| volume.source == name));
        let volumes = new
            .volumes
            .iter()
            .filter(|volume| volume.kind == VolumeKind::Volume);
        volumes
            .clone()
            .try_for_each(|volume| self.may_fill(caller, &definitions, &volume.source))?;
        volumes
            .filter(|volume| !had(&volume.source))
            .try_for_each(|volume| caller.require("volume", &volume.source))?;
        let is_called =
            |name: &ComponentName| ours().any(|one| callees(one).any(|callee| callee == name));
        callees(new)
            .filter(|name| !is_called(name))
            .try_for_each(|name| caller.require("component", name.as_str()))?;
        // Check the privileges of newly called jobs, because a service mesh call runs a job with
        // caller-controlled input.
        let is_new =
            |name: &&ComponentName| old.is_none_or(|old| callees(old).all(|had| had != *name));
        let called = callees(new)
            .filter(is_new)
            .filter_map(|name| definitions.component(name));
        called
            .filter(|one| one.value.kind == Kind::Job)
            .try_for_each(|job| self.check_privileges(caller, &job.value))?;
        for name in new
            .cfg
            .iter()
            .map(|one| &one.name)
            .filter(|_| !caller.has_all())
        {
            let [own, shared] = [Some(new.name.clone()), None].map(|component| CfgKey {
                component,
                name: name.clone(),
            });
            if definitions
                .settings
                .users(&shared)
                .any(|user| caller.has(user.as_str()))
            {
                continue;
            }
            // Deny a new reference to a shared secret's name even if a component-scoped setting
            // shadows it, because deleting that setting would expose the secret.
            let is_named = old.is_some_and(|old| old.cfg.iter().any(|one| one.name == *name));
            let hint = if definitions
                .settings
                .get(&shared)
                .is_some_and(|one| one.is_secret())
                && !is_named
            {
                "use another name, or let an admin put the component once".to_owned()
            } else if is_own(&definitions, &own) {
                continue;
            } else {
                format!(
                    "first give it one of its own: `maelctl cfg put {name}=VALUE --component {}`",
                    new.name
                )
            };
            return Err(caller
                .deny(&format!(
                    "use the shared setting {name}, which none of its components has"
                ))
                .hint(hint));
        }
        Ok(())
    }

    /// Whether the caller may create or update an event source.
    pub(in crate::daemon::api) fn may_put_source(&self, new: &Source) -> Result<(), ApiError> {
        let caller = Caller::current()?;
        if caller.role() == Role::Admin {
            return Ok(());
        }
        let old = self
            .catalog
            .read()
            .sources
            .get(&new.name)
            .map(|old| old.value.component.clone());
        old.iter()
            .chain([&new.component])
            .try_for_each(|name| self.may_use(&caller, name))?;
        if let Trigger::Once(once) = &new.trigger {
            return once
                .dead_letter
                .iter()
                .try_for_each(|name| self.may_use(&caller, name));
        }
        let definitions = self.catalog.read();
        let all = definitions.sources.values().map(|entry| &*entry.value);
        let (ours, others): (Vec<_>, Vec<_>) =
            all.partition(|one| caller.has(one.component.as_str()));
        let any = |sources: &[&Source], is: &dyn Fn(&Trigger) -> bool| {
            sources.iter().any(|one| is(&one.trigger))
        };
        let refused = match &new.trigger {
            Trigger::Http(new) => {
                // Authorize against the route that currently matches these requests. If none does,
                // other routes on the host determine its owner.
                let routes =
                    definitions
                        .sources
                        .values()
                        .filter_map(|one| match &one.value.trigger {
                            Trigger::Http(http) => {
                                covers(http.host.as_deref(), new.host.as_deref())
                                    .then_some((http, &one.value.component))
                            }
                            Trigger::Tcp(_)
                            | Trigger::Cron(_)
                            | Trigger::Sqs(_)
                            | Trigger::Once(_) => None,
                        });
                let mut routes = Vec::from_iter(
                    routes.map(|(http, component)| (http, caller.has(component.as_str()))),
                );
                routes.sort_by_key(|(http, is_own)| {
                    (
                        http.host == new.host,
                        http.host.as_ref().map(String::len),
                        http.path.len(),
                        !is_own,
                    )
                });
                let (is_own, is_taken) = match routes
                    .iter()
                    .rfind(|(http, _)| is_below(&new.path, &http.path))
                {
                    Some((_, is_own)) => (*is_own, !is_own),
                    None => (false, routes.iter().any(|(_, is_own)| !is_own)),
                };
                let is_wide = !is_own
                    && !caller.has_all()
                    && new.host.as_ref().is_none_or(|host| host.starts_with('*'));
                (is_taken || is_wide)
                    .then(|| format!("use the host {}", new.host.as_deref().unwrap_or("*")))
            }
            Trigger::Tcp(new) => {
                let is_own = any(
                    &ours,
                    &|one| matches!(one, Trigger::Tcp(one) if one.listen == new.listen),
                );
                let is_taken = any(
                    &others,
                    &|one| matches!(one, Trigger::Tcp(one) if one.listen == new.listen),
                );
                let is_low = new
                    .listen
                    .is_some_and(|port| port.get() < FIRST_UNPRIVILEGED_PORT);
                ((is_low || is_taken) && !is_own).then(|| "open this port".to_owned())
            }
            Trigger::Sqs(new) => {
                let is_same = |one: &Trigger| matches!(one, Trigger::Sqs(one) if (&one.queue, one.prefix, &one.endpoint, &one.region) == (&new.queue, new.prefix, &new.endpoint, &new.region));
                (!any(&ours, &is_same)).then(|| {
                    format!(
                        "read the queue {} with the credentials of the nodes",
                        new.queue
                    )
                })
            }
            Trigger::Cron(_) | Trigger::Once(_) => None,
        };
        refused.map_or(Ok(()), |what| {
            Err(caller
                .deny(&what)
                .hint("an admin can put the source once; then this token may change it"))
        })
    }

    /// Checks that the caller may release `target` for a project with these members. An empty
    /// `target` means deletion.
    pub(in crate::daemon::api) fn may_release(
        &self,
        members: &ProjectResources,
        target: &ProjectSnapshot,
    ) -> Result<(), ApiError> {
        let caller = Caller::current()?;
        if caller.role() == Role::Admin {
            return Ok(());
        }
        let owners = Vec::from_iter(members.sources.iter().filter_map(|name| {
            Some(
                self.catalog
                    .read()
                    .sources
                    .get(name)?
                    .value
                    .component
                    .clone(),
            )
        }));
        members
            .components
            .iter()
            .chain(&owners)
            .try_for_each(|name| self.may_use(&caller, name))?;
        target.seeds.keys().try_for_each(|volume| {
            caller.require("volume", volume)?;
            self.may_fill(&caller, &self.catalog.read(), volume)
        })?;
        for (name, wanted) in &target.components {
            let new = self.catalog.read().wanted(name, wanted);
            let new =
                new.map_err(|invalid| ApiError::fields(&format!("component {name}"), invalid))?;
            self.may_put_with(&caller, &new, |definitions, key| {
                let stays = definitions.settings.get(key).is_some()
                    && !members.settings.contains(&key.row_name());
                stays || wanted.settings.contains_key(key.name.as_str())
            })?;
        }
        target.sources.iter().try_for_each(|(name, doc)| {
            let source = Source::parse(name, doc)
                .map_err(|invalid| ApiError::fields(&format!("source {name}"), invalid));
            self.may_put_source(&source?)
        })
    }
}

/// Whether the host pattern matches `host`. A source without a host claims no specific host.
fn covers(pattern: Option<&str>, host: Option<&str>) -> bool {
    let domain = pattern.and_then(|pattern| pattern.strip_prefix('*'));
    pattern == host
        || domain
            .zip(host)
            .is_some_and(|(domain, host)| host.ends_with(domain))
}

fn is_below(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent.trim_end_matches('/'))
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
