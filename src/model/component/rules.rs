//! Cross-field validation of components. Defaults never conflict, so a rejected value always comes
//! from the user.
//!
//! These rules apply only to input. A new limit on a field belongs here too, because a stored
//! definition must stay readable.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use crate::cfg::InjectionMode;
use crate::component::fields::{EVENT_TIMEOUT, INSTANCES_MAX, PORT_VARIABLE, fixed_port};
use crate::component::{
    Affinity, Component, EventFormat, Kind, LogOptions, Protocol, Singleton, UpdateOrder, Workload,
};
use crate::reader::{Errors, Object};
use crate::units::{format_bytes, format_duration};
use crate::validation::ValueError;

/// Maximum size of an environment entry in bytes, name included (Linux's `MAX_ARG_STRLEN`).
const ENV_ENTRY_MAX: usize = 131_071;

/// Minimum non-zero reservation. A smaller value suggests a missing unit: `128` is 128 bytes.
const MEMORY_RESERVE_MIN: u64 = 1 << 20;

impl Component {
    /// Adds an error for each cross-field conflict. `top` is the original document.
    pub(super) fn check(&self, top: &Object<'_>, e: &mut Errors) {
        self.check_environment(top, e);
        self.check_scale(top, e);
        self.check_kind(top, e);
        self.check_global(top, e);
        self.check_published_ports(top, e);
        self.check_sleep(top, e);
        self.check_references(top, e);
        self.check_exclusivity(top, e);
        self.check_network(top, e);
        self.check_dependent_fields(top, e);
    }

    /// Checks the fields that name another component or a project.
    fn check_references(&self, top: &Object<'_>, e: &mut Errors) {
        if self.before.as_ref() == Some(&self.name) {
            let problem = "must not refer to the component itself";
            top.get("before").reject(e, problem, "the name of a job");
        }
        for (field, is_given) in [
            ("direct", self.direct),
            ("sleep_after", self.sleep_after.is_some()),
        ] {
            if is_given && self.project.is_none() {
                let allowed = "omit this field, and deploy a project with `maelctl deploy`";
                top.get(field).reject(e, "requires `project`", allowed);
            }
        }
        if let Some(project) = &self.project
            && !self.name.as_str().starts_with(&format!("{project}-"))
        {
            let allowed = "PROJECT, for a component named PROJECT-SERVICE";
            top.get("project")
                .reject(e, "does not match the component's name", allowed);
        }
    }

    /// Rejects instances that would overlap although a host port or a strict singleton allows only one.
    fn check_exclusivity(&self, top: &Object<'_>, e: &mut Errors) {
        let port = fixed_port(&self.workload, self.named_port(), &self.network);
        let order = top.get("update_order");
        if self.update_order == UpdateOrder::StartFirst {
            if let Some(port) = port {
                let problem = format!(
                    "causes a port conflict: the new instance would start while the old instance still uses host port {port}"
                );
                order.reject(e, problem, "stop-first");
            }
            if self.singleton == Singleton::Strict {
                let problem = "is not supported for a strict singleton, because two instances would run during a rollout";
                order.reject(e, problem, "stop-first");
            }
        }

        let per_node = top.get("instances.per_node");
        if let (Some(port), 2..) = (port, self.max_per_node.get()) {
            let problem = format!(
                "causes a port conflict: multiple instances would listen on port {port} on the same node"
            );
            per_node.reject(e, problem, "1, unless you remove the fixed host port");
        }
    }

    fn check_network(&self, top: &Object<'_>, e: &mut Errors) {
        if self.network.as_deref() == Some("none") && self.kind != Kind::Worker {
            let problem = "is supported only for workers, because services and jobs are invoked over the network";
            top.get("network")
                .reject(e, problem, "omit this field, or set `kind: worker`");
        }
        if let Workload::Image(image) = &self.workload
            && image.container.internal
            && (self.network.is_some() || !image.container.publish.is_empty())
        {
            let problem = "cannot be combined with `network` or `publish`";
            top.get("internal").reject(
                e,
                problem,
                "`false`, or remove the `network` and `publish` fields",
            );
        }
    }

    /// Rejects fields that have no effect without `health.path`, or without an image.
    fn check_dependent_fields(&self, top: &Object<'_>, e: &mut Errors) {
        let health = &self.health;
        for (field, is_given) in [
            ("health.host", health.host.is_some()),
            ("health.headers", !health.headers.is_empty()),
        ] {
            if is_given && health.path.is_none() {
                let problem = "requires `health.path`, which is not set";
                top.get(field)
                    .reject(e, problem, "omit this field, or set `health.path`");
            }
        }

        let is_process = matches!(self.workload, Workload::Command(_));
        for (field, is_given) in [
            ("volumes", !self.volumes.is_empty()),
            ("network", self.network.is_some()),
            ("log", self.log != LogOptions::default()),
            ("peers", !self.peers.is_empty()),
            ("network_aliases", !self.network_aliases.is_empty()),
            ("network_links", !self.network_links.is_empty()),
            ("direct", self.direct),
            ("port_variable", !self.port_variable),
            (
                "restart_policy",
                self.restart_policy != super::RestartPolicy::Always,
            ),
            ("restart_limit", self.restart_limit.is_some()),
        ] {
            if is_given && is_process {
                let problem =
                    "requires an image; it applies only to containers, not to host processes";
                top.at(field)
                    .reject(e, problem, "omit this field, or set an image");
            }
        }
    }

    /// Rejects a `PORT` variable that is not a valid listen port.
    pub(super) fn check_port_variable(&self, e: &mut Errors) {
        let value = self.env.get(PORT_VARIABLE);
        let is_wrong = |value: &String| value.parse::<NonZeroU16>().is_err();
        if self.kind == Kind::Service && value.is_some_and(is_wrong) {
            let error = ValueError::new(
                "is not a valid port to listen on",
                "1 to 65535, or omit this field to assign a free port to a host process",
            );
            e.add("env.PORT", String::new(), error);
        }
    }

    /// Rejects fields that have no effect on this kind of component.
    fn check_kind(&self, top: &Object<'_>, e: &mut Errors) {
        let is_function = self.kind == Kind::Function;
        let server_fields = [
            ("affinity", self.affinity != Affinity::Auto),
            ("port", self.port.is_some()),
            ("health", self.health.path.is_some()),
            ("singleton", self.singleton == Singleton::Strict),
        ];
        let long_running_fields = [
            ("instances.min", self.min_instances > 0),
            ("concurrency.limit", self.nominal_concurrency().get() > 1),
            ("idle.freeze", self.freeze_after.is_some()),
        ];
        let function_fields = [
            ("handler", self.handler.is_some()),
            ("event_timeout", self.event_timeout != EVENT_TIMEOUT),
            ("events", self.events != EventFormat::V2),
            ("dead_letter", self.dead_letter.is_some()),
        ];

        let mut reject = |fields: &[(&'static str, bool)], problem: &str, kind: &str| {
            for (field, _) in fields.iter().filter(|(_, is_given)| *is_given) {
                top.get(field).reject(
                    e,
                    problem,
                    format!("omit this field, or set `kind: {kind}`"),
                );
            }
        };

        if matches!(self.kind, Kind::Job | Kind::Function) {
            let unsupported_fields = [
                ("health.command", !self.health.command.is_empty()),
                ("expose", !self.expose.is_empty()),
                ("protocol", self.protocol == Some(Protocol::Tcp)),
            ];
            let problem = "is not supported for jobs and functions, which do not listen on a port";
            reject(&unsupported_fields, problem, "service");
        }

        match self.kind {
            Kind::Service => {}
            Kind::Job => {
                let problem = "applies only to services; a job runs to completion for each event";
                reject(&server_fields, problem, "service");
                reject(&long_running_fields, problem, "service");
            }
            Kind::Function => {
                let problem =
                    "applies only to services; a function polls the Lambda runtime API for events";
                reject(&server_fields, problem, "service");
            }
            Kind::Worker => {
                let problem = "applies only to services; a worker receives no requests";
                reject(&server_fields[..3], problem, "service");
                let callee_fields = [
                    ("expose", !self.expose.is_empty()),
                    ("protocol", self.protocol.is_some()),
                ];
                reject(&callee_fields, problem, "service");
                reject(&long_running_fields[1..], problem, "service");
            }
        }

        if !is_function {
            reject(&function_fields, "applies only to functions", "function");
        }
        if is_function && self.freeze_after.is_some_and(|after| !after.is_zero()) {
            let problem =
                "is not supported for functions, which are frozen as soon as they are idle";
            top.get("idle.freeze").reject(e, problem, "0s or never");
        }
    }

    /// Rejects scaling fields on a global component, whose instance count follows the node count.
    fn check_global(&self, top: &Object<'_>, e: &mut Errors) {
        if self.is_global && self.kind == Kind::Job {
            let allowed = "false, or `kind: worker` to run on each node";
            top.get("instances.global")
                .reject(e, "is not supported for a job", allowed);
            return;
        }

        let others = [
            ("instances.min", self.min_instances != 1),
            ("instances.max", self.max_instances.get() != INSTANCES_MAX),
            ("instances.per_node", self.max_per_node.get() != 1),
            ("singleton", self.singleton != Singleton::No),
        ];
        for (field, _) in others
            .iter()
            .filter(|(_, is_set)| self.is_global && *is_set)
        {
            let problem = "conflicts with `instances.global`, which runs one instance on each node";
            top.get(field)
                .reject(e, problem, "only one of the two fields");
        }
    }

    fn check_scale(&self, top: &Object<'_>, e: &mut Errors) {
        let reserve = self.memory_reserve;
        if (1..MEMORY_RESERVE_MIN).contains(&reserve) {
            let least = format_bytes(MEMORY_RESERVE_MIN);
            let problem = "is too small (a number without a unit is interpreted as bytes)";
            top.get("memory.reserve")
                .reject(e, problem, format!("0, or at least {least}"));
        }
        if self.memory_limit.is_some_and(|limit| limit < reserve) {
            let reserve = format_bytes(reserve);
            let problem = format!("must not be less than `memory.reserve` ({reserve})");
            top.get("memory.limit")
                .reject(e, problem, format!("{reserve} or more"));
        }

        let limit = self.max_concurrency();
        if self.concurrency_target > limit {
            let problem = format!("must not exceed `concurrency.limit` ({limit})");
            top.get("concurrency.target")
                .reject(e, problem, format!("1 to {limit}"));
        }

        let min = self.min_instances;
        let max = self.max_instances.get();
        if max < min {
            let problem = format!("must not be less than the minimum instance count ({min})");
            top.get("instances.max")
                .reject(e, problem, format!("{min} or more"));
        }
        for (field, number) in [("instances.min", min), ("instances.max", max)] {
            let field = top.get(field);
            if self.singleton != Singleton::No && number > 1 && field.is_given() {
                let problem = format!(
                    "requests {number} instances, but a singleton has at most one instance"
                );
                field.reject(e, problem, "at most 1, unless you remove `singleton`");
            }
        }

        let stop = self.stops_after(false);
        if self.freeze_after.is_some_and(|freeze| freeze >= stop) {
            let stop = format_duration(stop);
            let problem = format!("must be less than `idle.stop` ({stop})");
            top.get("idle.freeze")
                .reject(e, problem, format!("less than {stop}, or `never`"));
        }

        if self.queue_limit == 0 && min == 0 {
            let problem = "is too small to queue a request during a cold start";
            let allowed = "at least 1, or set `instances.min` to at least 1";
            top.get("queue").reject(e, problem, allowed);
        }
    }

    /// Checks environment variable sizes, and that settings do not conflict with other variables or
    /// mount paths.
    fn check_environment(&self, top: &Object<'_>, e: &mut Errors) {
        let is_process = matches!(self.workload, Workload::Command(_));
        for (name, value) in &self.env {
            let size = name.len() + value.len() + 1;
            if size > ENV_ENTRY_MAX && crate::encrypted::ciphertext(value).is_none() {
                let error = ValueError::new(
                    format!("is too large ({size} bytes, including the variable name)"),
                    format!("at most {ENV_ENTRY_MAX} bytes, the kernel's limit"),
                );
                e.add(&format!("env.{name:.60}"), String::new(), error);
            }
        }

        let field = top.get("cfg");
        let mut variables: BTreeSet<&str> = self.env.keys().map(String::as_str).collect();
        let mut paths: BTreeSet<&str> = self.volumes.iter().map(|volume| &*volume.target).collect();
        for setting in &self.cfg {
            if let Some(variable) = setting.to.variable()
                && !variables.insert(variable)
            {
                let problem = format!("sets the variable {variable} more than once");
                field.reject(
                    e,
                    problem,
                    "variable names that are unique across `cfg` and `env`",
                );
            }

            let InjectionMode::File { path, .. } = &setting.to else {
                continue;
            };
            if !paths.insert(path) {
                let problem = format!("uses the path {path} more than once");
                field.reject(e, problem, "a unique mount path for each setting or volume");
            }
            if is_process && path.starts_with('/') {
                let name = path.rsplit('/').next().unwrap_or_default();
                let problem = format!(
                    "cannot be mounted at {path}: absolute paths are not supported for host processes"
                );
                let allowed = format!(
                    "a file name, such as `file: {name}`, which creates $MAELSTROM_CFG/{name}. To \
                     pass that path in a variable, add `env: VARIABLE` to the same `cfg` entry"
                );
                field.reject(e, problem, allowed);
            }
        }
    }
}
