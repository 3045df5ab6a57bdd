//! Alternative field spellings: short forms, aliases and names from other tools.

/// Objects that have a scalar shorthand, and the field that the scalar sets.
pub const SHORTHANDS: &[(&str, &str)] = &[
    ("image", "reference"),
    ("memory", "reserve"),
    ("concurrency", "limit"),
    ("idle", "stop"),
    ("health", "path"),
    ("rollout", "order"),
];

/// Field aliases. A field and its alias are mutually exclusive.
pub const ALIASES: &[(&str, &str)] = &[
    ("instances.min", "min"),
    ("instances.max", "max"),
    ("cwd", "working_dir"),
    ("pull", "image.pull"),
    ("credentials.username", "image.username"),
    ("credentials.password", "image.password"),
];

/// Maps a field name from Compose or the original Maelstrom to its equivalent here, for suggestions
/// that edit distance would not find.
pub(crate) fn foreign_name<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    let ours = match name {
        "environment" | "environment_variables" => "env",
        "healthcheck" | "health_check" | "httphealthcheckpath" => "health",
        "httpport" | "ports" | "expose" => "port",
        "mem_limit" | "mem_reservation" | "reservememory" | "limitmemory" => "memory",
        "cpus" | "cpushares" => "cpu",
        "workdir" => "cwd",
        "networks" | "network_mode" | "networkname" => "network",
        "logging" | "logdriver" => "log",
        "stop_signal" | "stop_grace_period" => "stop",
        "pull_policy" => "pull",
        "maxconcurrency" | "max_concurrency" => "concurrency",
        "mininstances" | "min_instances" => "min",
        "maxinstances" | "max_instances" => "max",
        "idletimeoutseconds" | "idle_timeout" => "idle",
        "maxdurationseconds" | "timeout" => "request_timeout",
        "restart" => "restart_policy",
        "restartorder" | "restart_order" => "update_order",
        "expression" | "cron" => "schedule",
        "tz" | "zone" => "timezone",
        "hostname" => "host",
        _ => return None,
    };
    known.iter().copied().find(|known| *known == ours)
}
