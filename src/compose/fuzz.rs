//! Fuzz harnesses for the files of an untrusted project.

use std::fs;
use std::io::{self, Write as _};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::{ComposeFiles, Diagnostics, Options, docker, read_env_file};

/// Translation explains every failure, and leaks neither the caller's token nor a file outside the
/// project. NUL bytes separate the files.
pub fn project(data: &[u8]) -> io::Result<()> {
    let root = tempfile::tempdir()?;
    // Derived from the input, so that the input cannot contain it.
    let canary = format!("{:016x}", twox_hash::XxHash3_64::oneshot(data));
    let outside = format!("OUTSIDE={canary}");
    let dir = root.path().join("project");
    fs::create_dir(&dir)?;
    fs::write(root.path().join("outside"), &outside)?;
    std::os::unix::fs::symlink("../outside", dir.join("link"))?;

    let names = ["compose.yaml", ".env", "compose.override.yaml"];
    for (name, content) in names.iter().zip(data.split(|byte| *byte == 0)) {
        fs::write(dir.join(name), content)?;
    }
    let options = Options {
        environment: [("MAEL_TOKEN".to_owned(), canary.clone())].into(),
        working_dir: dir,
        ..Options::default()
    };

    let diagnostics = Diagnostics::default();
    let project = ComposeFiles::open(&options, &diagnostics)
        .and_then(|mut files| files.translate(true, &diagnostics));
    assert_eq!(project.is_none(), diagnostics.has_errors());

    let mut output = format!("{:?}", diagnostics.take()).into_bytes();
    if let Some(project) = project {
        serde_json::to_writer(&mut output, &project.spec)?;
        write!(output, "{:?}", project.builds)?;
        for blob in &project.blobs {
            io::copy(&mut blob.open()?, &mut output)?;
        }
    }

    let output = String::from_utf8_lossy(&output);
    for leak in [
        BASE64_STANDARD.encode(outside),
        BASE64_STANDARD.encode(&canary),
        canary,
    ] {
        assert!(!output.contains(&leak), "{leak} is in {output}");
    }
    Ok(())
}

/// Any text can be parsed as an env file, and survives as a quoted value.
pub fn env_file(text: &str) {
    let read = |text: &str| read_env_file(&text.into(), ".env", [].into(), &Diagnostics::default());
    read(text);
    let escaped = text
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('$', r"\$");
    assert_eq!(
        read(&format!("A=\"{escaped}\"")),
        [("A".to_owned(), text.to_owned())].into()
    );
}

/// Every blob of an image is a file of its archive. Each line is a tar entry: its type, name, a
/// space, and its content or link target. Raw archives would rarely have valid checksums.
pub fn image(data: &[u8]) -> io::Result<()> {
    let mut archive = tar::Builder::new(tempfile::tempfile()?);
    let mut contents = Vec::new();
    for line in data.split(|byte| *byte == b'\n').take(8) {
        let mut words = line.splitn(2, |byte| *byte == b' ');
        let (Some([kind, name @ ..]), Some(content)) = (words.next(), words.next()) else {
            continue;
        };

        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::new(*kind));
        // Truncates what does not fit, and allows `..` unlike `set_path`.
        _ = header.as_old_mut().name.as_mut_slice().write_all(name);
        if matches!(kind, b'1' | b'2') {
            _ = header.set_link_name_literal(content);
        }

        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content)?;
        // A PAX header can override the size of the next entry.
        contents
            .push((*kind != b'x').then(|| ring::digest::digest(&ring::digest::SHA256, content)));
    }

    if let Ok((saved, blobs)) = docker::split(&Arc::new(archive.into_inner()?)) {
        for blob in blobs.iter().filter(|blob| blob.digest != saved.manifest) {
            assert!(
                contents
                    .iter()
                    .any(|expected| expected.is_none_or(|digest| digest.as_ref() == blob.digest.0))
            );
        }
    }
    Ok(())
}
