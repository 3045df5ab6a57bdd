//! Parses a component's mounts, in short and long syntax.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::blob::Digest;
use crate::component::{BIND_FLAGS, CREATE, NOCOPY, SINGLE_FILE, UNPINNED, Volume, VolumeKind};
use crate::fields::{NamedEnum, ToDocValue};
use crate::reader::{Errors, Field, Object};
use crate::schema::{FieldSpec, FieldType};
use crate::validation::ValueError;

const MOUNT_SYNTAX: &str =
    "SOURCE:TARGET or SOURCE:TARGET:ro, where SOURCE is an absolute path or the name of a volume";
const PATH_FORM: &str = "an absolute path such as /data, without `.` or `..` segments";
const NAME_FORM: &str = "[A-Za-z0-9][A-Za-z0-9_.-]*, at most 255 bytes";

/// Maximum path length in bytes: Linux's `PATH_MAX` without the trailing NUL.
const PATH_MAX: usize = 4095;

/// Parses the mount list. Duplicate targets are an error.
pub(super) fn read(field: &Field<'_>, e: &mut Errors) -> Vec<Volume> {
    let mut targets = BTreeSet::new();
    let mut volumes = Vec::new();
    for item in field.items(
        e,
        &format!("a list of mounts, each an object or {MOUNT_SYNTAX}"),
    ) {
        let volume = if item.is_object() {
            item.object(e, long)
        } else {
            item.parsed(e, short)
        };
        let Some(volume) = volume else { continue };

        if !targets.insert(volume.target.clone()) {
            item.reject(
                e,
                format!("has the duplicate mount target {}", volume.target),
                "one mount for each target",
            );
        }
        volumes.push(volume);
    }
    volumes
}

fn short(text: &str) -> Result<Volume, ValueError> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, read_only) = match parts[..] {
        [source, target] | [source, target, "rw"] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        _ => return Err(ValueError::new("is not a valid mount", MOUNT_SYNTAX)),
    };
    let kind = if source.starts_with(['/', '.', '~']) {
        VolumeKind::Bind
    } else {
        VolumeKind::Volume
    };

    let within = |what: &str, error: ValueError| {
        ValueError::new(format!("has a {what} that {}", error.problem), MOUNT_SYNTAX)
    };
    let source = check_source(kind, source).map_err(|error| within("source", error))?;
    let target = check_target(target).map_err(|error| within("target", error))?;
    Ok(Volume {
        kind,
        source,
        target,
        read_only,
        options: String::new(),
        seed: None,
    })
}

fn long(object: &Object<'_>, e: &mut Errors) -> Option<Volume> {
    let source = object.get("source");
    let target = object.get("target");
    let from = source.scalar(&mut Errors::default());
    let is_path = from.is_some_and(|text| text.starts_with(['/', '.', '~']));
    let guess = if is_path {
        VolumeKind::Bind
    } else {
        VolumeKind::Volume
    };
    let kind = object.get("type").choice(e).unwrap_or(guess);

    let from = if kind == VolumeKind::Tmpfs {
        if source.is_given() {
            source.reject(e, "must not be set for a tmpfs mount", "omit this field");
        }
        None
    } else {
        let form = "an absolute path for a bind mount, or a name for a volume";
        source.required(e, form, |text| check_source(kind, text))
    };

    let target = target.required(e, PATH_FORM, check_target);
    let read_only = object.get("read_only").flag(e).unwrap_or(false);
    let options = object
        .get("options")
        .parsed(e, |text| check_options(kind, text));
    let seed = object.get("seed").parsed(e, |text| {
        if kind == VolumeKind::Volume {
            text.parse()
        } else {
            Err(ValueError::new(
                "is supported only for named volumes",
                "omit this field",
            ))
        }
    });

    Some(Volume {
        kind,
        source: from.unwrap_or_default(),
        target: target?,
        read_only: read_only || kind == VolumeKind::Files,
        options: options.unwrap_or_default(),
        seed,
    })
}

impl NamedEnum for VolumeKind {}

impl ToDocValue for Volume {
    fn written(&self) -> Value {
        let source = (self.kind != VolumeKind::Tmpfs).then_some(&self.source);
        let mut doc = json!({"type": self.kind.written(), "source": source, "target": self.target, "read_only": self.read_only});
        if !self.options.is_empty() {
            doc["options"] = self.options.written();
        }
        if let Some(seed) = self.seed {
            doc["seed"] = seed.to_string().into();
        }
        doc
    }

    fn field_type() -> FieldType {
        FieldType::StringOrObject(vec![
            FieldSpec::new("type", VolumeKind::field_type())
                .with_help("Mount type [default: bind if the source is a path, otherwise volume]"),
            FieldSpec::scalar("source").with_help("Volume name or absolute host path"),
            FieldSpec::scalar("target").with_help("Absolute path in the container"),
            FieldSpec::new("read_only", FieldType::Boolean)
                .with_help("Mount the volume read-only [default: false]"),
            FieldSpec::scalar("options").with_help(
                "Mount options, such as `size=64m` for tmpfs. For a bind mount, the option `create` creates the host directory if it does not exist, and `unpinned` lets the component run on any node, for example with a network file system. Propagation modes (`rslave`) and SELinux labels (`z`, `Z`) work as in Docker. For a volume, `nocopy` does not populate it from the image, and `file` mounts a single file instead of a directory, stored in the volume as `content`",
            ),
            FieldSpec::scalar("seed").with_help("Uploaded files that a release merges into the volume. Set by `maelctl deploy`"),
        ])
    }
}

fn check_source(kind: VolumeKind, text: &str) -> Result<String, ValueError> {
    match kind {
        VolumeKind::Bind => absolute_path(text),
        VolumeKind::Volume => check_name(text),
        VolumeKind::Tmpfs => Ok(String::new()),
        VolumeKind::Files => text.parse::<Digest>().map(String::from),
    }
}

fn check_options(kind: VolumeKind, text: &str) -> Result<String, ValueError> {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"=,%_".contains(&b);
    let fits = match kind {
        VolumeKind::Volume if text == NOCOPY || text == SINGLE_FILE => true,
        VolumeKind::Tmpfs => text.bytes().all(is_plain),
        VolumeKind::Bind => text
            .split(',')
            .all(|option| [CREATE, UNPINNED].contains(&option) || BIND_FLAGS.contains(&option)),
        VolumeKind::Volume | VolumeKind::Files => false,
    };
    let allowed = "tmpfs: mount options such as `size=64m,exec`; bind: `create`, `unpinned`, `z`, `Z` or a propagation mode; volume: `nocopy` or `file`";
    if !fits {
        return Err(ValueError::new(
            "is not a valid option for this mount type",
            allowed,
        ));
    }
    Ok(text.to_owned())
}

fn check_target(text: &str) -> Result<String, ValueError> {
    match absolute_path(text)?.as_str() {
        "/" => Err(ValueError::new(
            "must not be the container's root directory",
            PATH_FORM,
        )),
        path => Ok(path.to_owned()),
    }
}

/// Validates an absolute path, removing empty segments and any trailing `/`.
pub(crate) fn absolute_path(text: &str) -> Result<String, ValueError> {
    let reject = |problem: &str| Err(ValueError::new(problem, PATH_FORM));
    if !text.starts_with('/') {
        return reject("is not an absolute path");
    }
    if text.len() > PATH_MAX {
        return reject("is longer than 4095 bytes");
    }

    let segments: Vec<&str> = text
        .split('/')
        .filter(|segment| !segment.is_empty())
        .collect();
    if segments
        .iter()
        .any(|segment| matches!(*segment, "." | ".."))
    {
        return reject("contains a `.` or `..` segment");
    }
    Ok(format!("/{}", segments.join("/")))
}

/// Validates a volume or network name.
/// Validates a name for the container runtime, such as that of a volume.
pub fn check_name(text: &str) -> Result<String, ValueError> {
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
    let fits = text.len() <= 255
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.bytes().all(inner);
    fits.then(|| text.to_owned())
        .ok_or_else(|| ValueError::new("is not a valid Docker name", NAME_FORM))
}
