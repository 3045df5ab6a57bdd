//! As which user a program runs, and the users that the daemon makes for components.
//!
//! Such a user has a home folder, whose owner is the record of its ID, and a name in `/run/userdb`, where nss-systemd
//! finds it without any service. Everything here blocks.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::base::hash::hash64;
use crate::base::id::ComponentName;
use crate::model::component::{Command, User};
use crate::supervisor::user::{Account, first_closed, may_change};

/// The parent of the home folders. They cannot be in the data directory, which only the daemon may enter.
const HOMES: &str = "/var/lib/maelstrom-users";

const USER_RECORDS: &str = "/run/userdb";

/// The IDs that systemd's table leaves free.
const IDS: std::ops::Range<u32> = 70_000..80_000;

/// As many as the kernel follows in one path.
const LINKS_MAX: usize = 40;

/// The longest name that `ps`, `who` and systemd take.
const NAME_MAX: usize = 31;

/// The bits of a mode.
const READ: u32 = 4;
const WRITE: u32 = 2;
const ENTER: u32 = 1;

/// The user of a program.
#[derive(Debug, Clone)]
pub(super) struct Login {
    pub(super) account: Account,
    pub(super) home: PathBuf,
}

/// Why a process cannot run as its configured user.
#[derive(Debug, thiserror::Error)]
pub(super) enum AccountError {
    #[error("user {0} does not exist on this node")]
    NoUser(String),
    #[error("group {0} does not exist on this node")]
    NoGroup(String),
    #[error(
        "component {0} needs a user of its own or another one, but this node is not root, or lacks the capability SYS_PTRACE"
    )]
    Unprivileged(ComponentName),
    #[error("cannot make a user in {HOMES}: {0}")]
    Create(io::Error),
}

/// The user of a program; `None` for that of the daemon. `has_users` is that of `Confinement`. Without `may_create`, a
/// user of its own that does not exist yet gets an ID that owns nothing.
///
/// # Errors
/// The user does not exist, or the daemon is not root.
pub(super) fn choose(
    name: &ComponentName,
    command: &Command,
    has_users: bool,
    may_create: bool,
) -> Result<Option<Login>, AccountError> {
    let owner = || sole_owner(Path::new(command.cwd.as_ref()?));
    let me = rustix::process::geteuid().as_raw();
    let login = match &command.user {
        None => return Ok(None),
        Some(User::Auto) if !has_users => return Ok(None),
        Some(User::Named(user, group)) => Some(named(user, group.as_deref())?),
        // Without its further groups: `docker` or `maelstrom` would make the program root.
        Some(User::Auto) => owner().and_then(|owner| find(&owner.to_string())),
        Some(User::Own) => None,
    };
    match login {
        Some(login) if login.account.uid == me => Ok(None),
        _ if !may_change() => Err(AccountError::Unprivileged(name.clone())),
        Some(login) => Ok(Some(login)),
        None => own(name, may_create)
            .map(Some)
            .map_err(AccountError::Create),
    }
}

/// The owner of a folder, unless that is root. `None` also if a third user owns a folder or link on the way to it: that
/// user could lead the path to the folder of anybody.
fn sole_owner(folder: &Path) -> Option<u32> {
    let owner = Some(fs::metadata(folder).ok()?.uid()).filter(|owner| *owner != 0)?;
    let mut paths = vec![folder.to_owned()];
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

/// The fields of the entry of a user or group, by name or number. `getent` also knows those of LDAP and of systemd.
fn entry(database: &str, key: &str) -> Option<Vec<String>> {
    let is_it = |line: &&str| line.split(':').step_by(2).take(2).any(|field| field == key);
    let fields = |text: &str| {
        Some(
            text.lines()
                .find(is_it)?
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

/// A number needs no entry.
fn find(user: &str) -> Option<Login> {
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
    // To the kernel, the highest number means "no change".
    (uid != u32::MAX).then(|| Login {
        account: Account {
            name,
            uid,
            gid,
            groups: Vec::new(),
        },
        home,
    })
}

fn named(user: &str, group: Option<&str>) -> Result<Login, AccountError> {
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

/// The user of this component alone.
fn own(component: &ComponentName, may_create: bool) -> io::Result<Login> {
    let (home, hash) = (
        Path::new(HOMES).join(component.as_str()),
        hash64(component.as_str().as_bytes()),
    );
    let mut name = format!("mael-{component}");
    if name.len() > NAME_MAX {
        name = format!("{name:.22}-{:08x}", hash as u32);
    }
    let known = || Some(fs::metadata(&home).ok()?.uid()).filter(|uid| IDS.contains(uid));
    let uid = match known() {
        Some(uid) => uid,
        None if !may_create => IDS.end,
        None => {
            // Other threads, and other nodes of this machine, make users too.
            let homes = File::open(folder(Path::new(HOMES), 0o711)?)?;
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
        tracing::warn!(%error, user = account.name, "cannot give a user its name in {USER_RECORDS}");
    }
    Ok(Login { account, home })
}

/// Returns the ID of its user. The same component gets the same one on each node, if that is free.
fn make_home(home: &Path, hash: u64) -> io::Result<u32> {
    let owners = fs::read_dir(HOMES)?
        .flatten()
        .filter_map(|entry| entry.metadata().ok());
    let taken = Vec::from_iter(owners.map(|found| found.uid()));
    let mut ids = IDS.cycle().skip(hash as usize % IDS.len()).take(IDS.len());
    let is_other = |database, id: u32| {
        entry(database, &id.to_string()).is_some_and(|found| !found[0].starts_with("mael-"))
    };
    let uid =
        ids.find(|id| !taken.contains(id) && !is_other("passwd", *id) && !is_other("group", *id));
    let uid = uid.ok_or_else(|| {
        io::Error::other("all IDs are in use; remove the folders of former components")
    })?;
    chown(folder(home, 0o700)?, Some(uid), Some(uid))?;
    Ok(uid)
}

/// Writes the records that give a user and its group their name. They are gone after a reboot.
fn publish(Account { name, uid, .. }: &Account, home: &Path) -> io::Result<()> {
    let records = folder(Path::new(USER_RECORDS), 0o755)?;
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
        if fs::read_to_string(&by_id).is_ok_and(|there| there == text) {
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

/// Creates a folder if it is missing, with this mode whatever the umask is.
fn folder(path: &Path, mode: u32) -> io::Result<&Path> {
    fs::create_dir_all(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    Ok(path)
}

/// The folder for the files that the instances of other users write.
pub(super) fn instances() -> io::Result<PathBuf> {
    let path = folder(Path::new(HOMES), 0o711)?.join(".instances");
    folder(&path, 0o711).map(Path::to_owned)
}

/// The bits of a mode that apply to a user. Access control lists are not read.
fn rights(account: &Account, found: &fs::Metadata) -> u32 {
    let is_member = found.gid() == account.gid || account.groups.contains(&found.gid());
    let shift = if found.uid() == account.uid {
        6
    } else {
        3 * u32::from(is_member)
    };
    found.mode() >> shift
}

/// Whether a folder exists in which this user may not write.
pub(super) fn is_read_only(account: &Account, folder: &Path) -> bool {
    account.uid != 0
        && folder
            .metadata()
            .is_ok_and(|found| rights(account, &found) & WRITE == 0)
}

/// The part of a path that keeps a user from reading what is there, as far as modes tell. An ACL may allow more.
pub(super) fn closed_part(account: &Account, path: &Path) -> Option<PathBuf> {
    let is_closed = |part: &Path| {
        let needed = |found: &fs::Metadata| if found.is_dir() { ENTER } else { READ };
        part.metadata()
            .is_ok_and(|found| rights(account, &found) & needed(&found) == 0)
    };
    let closed = |path: &Path| first_closed(path, is_closed).map(Path::to_owned);
    closed(path).or_else(|| closed(&path.canonicalize().ok()?))
}
