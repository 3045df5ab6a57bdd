//! Selects the user that a process runs as, and creates dynamic per-component users.
//!
//! A dynamic user's UID is recorded as the owner of its home directory, and its name in
//! `/run/userdb` for nss-systemd. All functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::base::hash::hash64;
use crate::base::id::ComponentName;
use crate::model::component::{Command, User};
use crate::supervisor::user::{Account, can_switch_user, first_inaccessible};

/// Parent of the home directories. Outside the data directory, which only the daemon can access.
const HOMES: &str = "/var/lib/maelstrom-users";

const USER_RECORDS: &str = "/run/userdb";

/// UID range left unassigned by systemd.
const DYNAMIC_UID_RANGE: std::ops::Range<u32> = 70_000..80_000;

/// The kernel's symlink limit per path lookup.
const LINKS_MAX: usize = 40;

/// The longest user name that `ps`, `who` and systemd accept.
const NAME_MAX: usize = 31;

/// Permission bits.
const READ: u32 = 4;
const WRITE: u32 = 2;
const EXECUTE: u32 = 1;

/// The account and home directory that a process runs with.
#[derive(Debug, Clone)]
pub(super) struct ProcessUser {
    pub(super) account: Account,
    pub(super) home: PathBuf,
}

/// An error resolving or creating the user that a process runs as.
#[derive(Debug, thiserror::Error)]
pub(super) enum AccountError {
    #[error("user {0} does not exist on this node")]
    NoUser(String),
    #[error("group {0} does not exist on this node")]
    NoGroup(String),
    #[error(
        "cannot run component {0} as a separate user: maelstromd cannot switch users; run maelstromd as root with the Linux capabilities SETUID, SETGID and SYS_PTRACE"
    )]
    Unprivileged(ComponentName),
    #[error("cannot create the component's user (home directory under {HOMES}): {0}")]
    Create(io::Error),
}

/// Selects the user to run as; `None` means the daemon's. `has_users` comes from `IsolationConfig`.
/// Without `may_create`, a missing dynamic user gets a placeholder UID.
///
/// # Errors
/// The user does not exist, or the daemon is not root.
pub(super) fn choose(
    name: &ComponentName,
    command: &Command,
    has_users: bool,
    may_create: bool,
) -> Result<Option<ProcessUser>, AccountError> {
    let owner = || sole_owner(Path::new(command.cwd.as_ref()?));
    let me = rustix::process::geteuid().as_raw();
    let login = match &command.user {
        None => return Ok(None),
        Some(User::Auto) if !has_users => return Ok(None),
        Some(User::Named(user, group)) => Some(named(user, group.as_deref())?),
        // Omit supplementary groups: `docker` and `maelstrom` are root-equivalent.
        Some(User::Auto) => owner().and_then(|owner| find(&owner.to_string())),
        Some(User::Own) => None,
    };
    match login {
        Some(login) if login.account.uid == me => Ok(None),
        _ if !can_switch_user() => Err(AccountError::Unprivileged(name.clone())),
        Some(login) => Ok(Some(login)),
        None => own(name, may_create)
            .map(Some)
            .map_err(AccountError::Create),
    }
}

/// Returns a directory's owner, unless it is root. Also `None` if a third user owns an ancestor or
/// symlink and could redirect the path.
fn sole_owner(dir: &Path) -> Option<u32> {
    let owner = Some(fs::metadata(dir).ok()?.uid()).filter(|owner| *owner != 0)?;
    let mut paths = vec![dir.to_owned()];
    for _ in 0..LINKS_MAX {
        let Some(path) = paths.pop() else {
            return Some(owner);
        };
        for part in path.ancestors() {
            let found = part
                .symlink_metadata()
                .ok()
                .filter(|found| [0, owner].contains(&found.uid()))?;
            if found.is_symlink() {
                paths.push(
                    part.parent()?
                        .canonicalize()
                        .ok()?
                        .join(part.read_link().ok()?),
                );
            }
        }
    }
    None
}

/// Looks up a passwd or group entry by name or ID. Falls back to `getent` for LDAP and systemd.
fn entry(database: &str, key: &str) -> Option<Vec<String>> {
    let matches_key = |line: &&str| line.split(':').step_by(2).take(2).any(|field| field == key);
    let fields = |text: &str| {
        Some(
            text.lines()
                .find(matches_key)?
                .split(':')
                .map(str::to_owned)
                .collect(),
        )
    };
    fields(&fs::read_to_string(format!("/etc/{database}")).unwrap_or_default()).or_else(|| {
        let found = std::process::Command::new("getent")
            .args([database, key])
            .output()
            .ok()?;
        fields(&String::from_utf8_lossy(&found.stdout))
    })
}

/// Looks up a user. A numeric UID needs no passwd entry.
fn find(user: &str) -> Option<ProcessUser> {
    let (name, uid, gid, home) = match entry("passwd", user).as_deref() {
        Some([name, _, uid, gid, _, home, ..]) => (
            name.clone(),
            uid.parse().ok()?,
            gid.parse().ok()?,
            home.into(),
        ),
        _ => (
            user.to_owned(),
            user.parse().ok()?,
            user.parse().ok()?,
            "/".into(),
        ),
    };
    // The kernel treats UID -1 as "no change".
    (uid != u32::MAX).then(|| ProcessUser {
        account: Account {
            name,
            uid,
            gid,
            groups: Vec::new(),
        },
        home,
    })
}

fn named(user: &str, group: Option<&str>) -> Result<ProcessUser, AccountError> {
    let mut login = find(user).ok_or_else(|| AccountError::NoUser(user.to_owned()))?;
    if let Some(group) = group {
        let id = group
            .parse()
            .ok()
            .or_else(|| entry("group", group)?.get(2)?.parse().ok());
        login.account.gid = id
            .filter(|id| *id != u32::MAX)
            .ok_or_else(|| AccountError::NoGroup(group.to_owned()))?;
        return Ok(login);
    }
    // Each line is NAME:PASSWORD:NUMBER:MEMBERS.
    for line in fs::read_to_string("/etc/group").unwrap_or_default().lines() {
        if let [_, _, id, members] = Vec::from_iter(line.split(':'))[..]
            && members
                .split(',')
                .any(|member| member == login.account.name)
        {
            login.account.groups.extend(id.parse::<u32>());
        }
    }
    Ok(login)
}

/// Returns the component's dynamic user.
fn own(component: &ComponentName, may_create: bool) -> io::Result<ProcessUser> {
    let (home, hash) = (
        Path::new(HOMES).join(component.as_str()),
        hash64(component.as_str().as_bytes()),
    );
    let mut name = format!("mael-{component}");
    if name.len() > NAME_MAX {
        name = format!("{name:.22}-{:08x}", hash as u32);
    }
    let known =
        || Some(fs::metadata(&home).ok()?.uid()).filter(|uid| DYNAMIC_UID_RANGE.contains(uid));
    let uid = match known() {
        Some(uid) => uid,
        None if !may_create => DYNAMIC_UID_RANGE.end,
        None => {
            // Lock against other threads and other nodes on this host.
            let homes = File::open(ensure_dir(Path::new(HOMES), 0o711)?)?;
            homes.lock()?;
            known().map_or_else(|| make_home(&home, hash), Ok)?
        }
    };
    let account = Account {
        name,
        uid,
        gid: uid,
        groups: Vec::new(),
    };
    if may_create && let Err(error) = publish(&account, &home) {
        tracing::warn!(%error, user = account.name, "cannot write a systemd user record to {USER_RECORDS}");
    }
    Ok(ProcessUser { account, home })
}

/// Allocates a UID and creates its home directory. A component gets the same UID on every node
/// where it is free.
fn make_home(home: &Path, hash: u64) -> io::Result<u32> {
    let owners = fs::read_dir(HOMES)?
        .flatten()
        .filter_map(|entry| entry.metadata().ok());
    let taken = Vec::from_iter(owners.map(|found| found.uid()));
    let mut ids = DYNAMIC_UID_RANGE
        .cycle()
        .skip(hash as usize % DYNAMIC_UID_RANGE.len())
        .take(DYNAMIC_UID_RANGE.len());
    let is_other = |database, id: u32| {
        entry(database, &id.to_string()).is_some_and(|found| !found[0].starts_with("mael-"))
    };
    let uid =
        ids.find(|id| !taken.contains(id) && !is_other("passwd", *id) && !is_other("group", *id));
    let uid = uid.ok_or_else(|| {
        io::Error::other(
            "all UIDs reserved for components are in use; remove the home directories of deleted components",
        )
    })?;
    chown(ensure_dir(home, 0o700)?, Some(uid), Some(uid))?;
    Ok(uid)
}

/// Writes userdb records for a user and its group. They do not survive a reboot.
fn publish(Account { name, uid, .. }: &Account, home: &Path) -> io::Result<()> {
    let records = ensure_dir(Path::new(USER_RECORDS), 0o755)?;
    let user = json!({
        "userName": name, "uid": uid, "gid": uid, "homeDirectory": home, "shell": "/usr/sbin/nologin",
        "disposition": "dynamic", "locked": true,
    });
    let group = json!({"groupName": name, "gid": uid, "disposition": "dynamic"});
    for (kind, record) in [("user", user), ("group", group)] {
        let (file, by_id, text) = (
            format!("{name}.{kind}"),
            records.join(format!("{uid}.{kind}")),
            record.to_string(),
        );
        if fs::read_to_string(&by_id).is_ok_and(|existing| existing == text) {
            continue;
        }
        let new = tempfile::NamedTempFile::new_in(records)?;
        fs::write(&new, text)?;
        fs::set_permissions(&new, fs::Permissions::from_mode(0o644))?;
        new.persist(records.join(&file))?;
        if fs::read_link(&by_id).is_ok_and(|target| target != Path::new(&file)) {
            fs::remove_file(&by_id)?;
        }
        symlink(file, by_id).or_else(|error| {
            (error.kind() == io::ErrorKind::AlreadyExists)
                .then_some(())
                .ok_or(error)
        })?;
    }
    Ok(())
}

/// Creates a directory if missing and sets `mode` regardless of umask.
fn ensure_dir(path: &Path, mode: u32) -> io::Result<&Path> {
    fs::create_dir_all(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    Ok(path)
}

/// Returns the parent of the writable directories of instances running as other users.
pub(super) fn instances() -> io::Result<PathBuf> {
    let path = ensure_dir(Path::new(HOMES), 0o711)?.join(".instances");
    ensure_dir(&path, 0o711).map(Path::to_owned)
}

/// Returns a file's mode, shifted so that the lowest three bits are `account`'s permissions. ACLs
/// are ignored.
fn rights(account: &Account, found: &fs::Metadata) -> u32 {
    let is_member = found.gid() == account.gid || account.groups.contains(&found.gid());
    let shift = if found.uid() == account.uid {
        6
    } else {
        3 * u32::from(is_member)
    };
    found.mode() >> shift
}

/// Whether the directory exists and is not writable by `account`.
pub(super) fn is_read_only(account: &Account, dir: &Path) -> bool {
    account.uid != 0
        && dir
            .metadata()
            .is_ok_and(|found| rights(account, &found) & WRITE == 0)
}

/// Returns the path component whose mode denies `account` read access. ACLs are ignored.
pub(super) fn inaccessible_ancestor(account: &Account, path: &Path) -> Option<PathBuf> {
    let is_closed = |part: &Path| {
        let needed = |found: &fs::Metadata| if found.is_dir() { EXECUTE } else { READ };
        part.metadata()
            .is_ok_and(|found| rights(account, &found) & needed(&found) == 0)
    };
    let closed = |path: &Path| first_inaccessible(path, is_closed).map(Path::to_owned);
    closed(path).or_else(|| closed(&path.canonicalize().ok()?))
}
