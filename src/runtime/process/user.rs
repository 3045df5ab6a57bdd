//! User identity variables, as set by cron or login. git, restic and composer require them, but
//! systemd does not set them for services.

use std::ffi::OsString;
use std::sync::LazyLock;

/// Default shell, as in cron. The login shell is not used, because for system users it is often
/// `/usr/sbin/nologin`.
const SHELL: &str = "/bin/sh";

/// `HOME`, `USER`, `LOGNAME` and `SHELL` of the daemon's user.
pub(super) fn variables() -> &'static [(&'static str, OsString)] {
    static FOUND: LazyLock<Vec<(&str, OsString)>> = LazyLock::new(|| {
        let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let id = rustix::process::geteuid().as_raw();
        of(id, &users, |name| std::env::var_os(name))
    });
    &FOUND
}

/// Builds the user variables for UID `id` from `users` (the contents of `/etc/passwd`) and the
/// daemon's environment (`inherited`). An inherited `HOME` takes precedence, since an operator may
/// have set it. An inherited `USER` may name the `sudo` caller, so it is only a fallback.
fn of(
    id: u32,
    users: &str,
    inherited: impl Fn(&str) -> Option<OsString>,
) -> Vec<(&'static str, OsString)> {
    let inherited = |name| inherited(name).filter(|value| !value.is_empty());
    let user = users.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, number, _, _, home, ..] = *fields else {
            return None;
        };
        (number.parse() == Ok(id)).then_some((name, home))
    });

    let listed_home = user.map(|(_, home)| home).filter(|home| !home.is_empty());
    let home = inherited("HOME").unwrap_or_else(|| listed_home.unwrap_or("/").into());
    let name = user
        .map(|(name, _)| name.into())
        .or_else(|| inherited("USER").or_else(|| inherited("LOGNAME")));
    let names = ["USER", "LOGNAME"].map(|variable| Some((variable, name.clone()?)));

    let mut variables = vec![("HOME", home), ("SHELL", SHELL.into())];
    variables.extend(names.into_iter().flatten());
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    const USERS: &str = "root:x:0:0:root:/root:/bin/bash\n\
                         broken line\n\
                         app:x:998:998::/srv/app:/usr/sbin/nologin\n";

    #[test]
    fn user_variables_are_set_even_if_daemon_has_none() {
        let check = |id, inherited: &[(&str, &str)], expected: [&str; 4]| {
            let given = |name: &str| {
                let found = inherited.iter().find(|(given, _)| *given == name);
                found.map(|(_, value)| value.into())
            };
            let found = of(id, USERS, given);
            let get = |name| {
                let found = found.iter().find(|(found, _)| *found == name);
                found.map_or("-", |(_, value)| value.to_str().expect("a text"))
            };
            assert_eq!(["HOME", "USER", "LOGNAME", "SHELL"].map(get), expected);
        };
        check(0, &[], ["/root", "root", "root", "/bin/sh"]);
        check(998, &[("HOME", "")], ["/srv/app", "app", "app", "/bin/sh"]);
        let by_sudo = [("USER", "ann"), ("HOME", "/data")];
        check(0, &by_sudo, ["/data", "root", "root", "/bin/sh"]);
        check(7, &by_sudo, ["/data", "ann", "ann", "/bin/sh"]);
        check(7, &[], ["/", "-", "-", "/bin/sh"]);
    }
}
