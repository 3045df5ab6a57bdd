//! Converts POSIX ACLs between the kernel's format (`linux/posix_acl_xattr.h`) and the text format of
//! `tar --acls`.

/// The extended attributes that hold ACLs, and the corresponding pax keywords.
pub(super) const KEYWORDS: [(&[u8], &[u8]); 2] = [
    (b"system.posix_acl_access", b"SCHILY.acl.access"),
    (b"system.posix_acl_default", b"SCHILY.acl.default"),
];

const VERSION: [u8; 4] = 2_u32.to_le_bytes();

/// Each tag with its name, and whether it is qualified by a user or group ID.
const TAGS: [(u8, &str, bool); 6] = [
    (0x01, "user", false),
    (0x02, "user", true),
    (0x04, "group", false),
    (0x08, "group", true),
    (0x10, "mask", false),
    (0x20, "other", false),
];

const PERMISSIONS: [&str; 8] = ["---", "--x", "-w-", "-wx", "r--", "r-x", "rw-", "rwx"];

pub(super) fn to_text(xattr: &[u8]) -> Option<String> {
    let (entries, _) = xattr.strip_prefix(&VERSION)?.as_chunks::<8>();
    let lines = entries.iter().map(|&[tag, _, permissions, _, id @ ..]| {
        let (_, name, has_id) = TAGS.into_iter().find(|known| known.0 == tag)?;
        let id = has_id.then(|| u32::from_le_bytes(id).to_string());
        let permissions = PERMISSIONS.get(usize::from(permissions))?;
        Some(format!("{name}:{}:{permissions}\n", id.unwrap_or_default()))
    });
    lines.collect()
}

/// Returns `None` if the text is malformed, or names a user or group without its numeric ID.
pub(super) fn from_text(text: &[u8]) -> Option<Vec<u8>> {
    let mut entries = Vec::new();
    for line in str::from_utf8(text).ok()?.split_terminator(['\n', ',']) {
        let mut fields = line.split('#').next()?.trim().split(':');
        let (name, qualifier, permissions) = (fields.next()?, fields.next()?, fields.next()?);
        let has_id = !qualifier.is_empty();
        let (tag, ..) = TAGS
            .into_iter()
            .find(|tag| (tag.1, tag.2) == (name, has_id))?;
        // star and bsdtar append the numeric ID as a fourth field.
        let id = if has_id {
            fields.next().unwrap_or(qualifier).parse().ok()?
        } else {
            u32::MAX
        };
        entries.push((
            tag,
            id,
            PERMISSIONS.iter().position(|known| *known == permissions)?,
        ));
    }
    entries.sort_unstable();
    let mut xattr = VERSION.to_vec();
    for (tag, id, permissions) in entries {
        xattr.extend([tag, 0, permissions as u8, 0]);
        xattr.extend(id.to_le_bytes());
    }
    Some(xattr)
}
