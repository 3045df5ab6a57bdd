//! Access to images, uploaded files, registry credentials and foreign Docker volumes.

use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_model::image::ImageRef;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::support::daemon::{Daemon, exchange};
use crate::support::image::{self, TestImage};
use crate::support::image_registry::ImageRegistry;
use crate::support::maelctl::{code_and_text, expect};
use crate::support::tokens::{call, token, with_token};
use crate::support::workstation::{Workstation, assert_has, outcome};

#[track_caller]
fn assert_allowed((status, text): (u16, String)) {
    assert!(status < 300, "{text}");
}

#[track_caller]
fn assert_denied((status, text): (u16, String), reason: &str) {
    assert!(status >= 400, "{text}");
    assert_has(&text, &["may not", reason]);
}

/// Uploads a blob and returns its digest.
fn upload(node: &Daemon, token: &str, content: &str) -> String {
    let name = format!(
        "sha256:{}",
        hex::encode(digest(&SHA256, content.as_bytes()))
    );
    let request = with_token(token, "PUT", &format!("blobs/{name}"), content);
    assert_allowed(exchange(
        TcpStream::connect(node.api).expect("a connection"),
        &request,
    ));
    name
}

/// Uploads the configuration and manifest of a single-layer image, and returns a job that runs it.
fn upload_image(node: &Daemon, token: &str, name: &str, layer: &str) -> Value {
    let config = json!({"os": "linux", "config": {"Cmd": ["/none"]}, "rootfs": {"type": "layers", "diff_ids": [layer]}});
    let config = upload(node, token, &config.to_string());
    let manifest = json!({"config": config, "layers": [layer], "RepoTags": [name]});
    let manifest = upload(node, token, &manifest.to_string());
    json!({"kind": "job", "image": name, "pinned": format!("{name}@{manifest}"), "pull": "cluster"})
}

#[test]
fn registry_password_does_not_follow_the_image_to_another_registry() {
    let node = &Daemon::start("process");
    let credentials = json!({"username": "u", "password": "hush"});
    let shop = json!({"image": "a.test/shop:1", "pull": "never", "credentials": credentials});
    node.put("components", "shop", &shop);
    let (code, text) = code_and_text(node, &["comp", "set", "shop", "--image", "b.test/shop:1"]);
    assert!(code != 0 && text.contains("credentials.password"), "{text}");
    expect(0, node, "comp set shop --image a.test/shop:2");
}

#[test]
fn a_deploy_keeps_a_registry_password_while_the_image_stays_in_that_registry() {
    let node = &Daemon::start("process");
    let deploy = |image: &str| {
        let definition = json!({"kind": "job", "image": image, "pull": "never"});
        let spec = json!({"components": {"shop-task": {"definition": definition}}});
        let (status, text) = node.api("PUT", "/v1/projects/shop", &spec.to_string());
        assert_eq!(status, 200, "{text}");
        expect(0, node, "project show shop --wait");
        node.get_json("/v1/components/shop-task")["definition"]["credentials"].clone()
    };

    deploy("a.test/shop:1");
    let patch = json!({"credentials": {"username": "u", "password": "hush"}});
    let (_, text) = node.api("PATCH", "/v1/components/shop-task", &patch.to_string());
    assert!(!text.contains("overwrites"), "{text}");

    assert_eq!(deploy("a.test/shop:2")["username"], "u");
    assert_eq!(deploy("b.test/shop:2"), Value::Null);
}

#[test]
fn scoped_token_must_upload_a_blob_to_use_it() {
    let node = &Daemon::start("process");
    let [shop, bank] = ["shop", "bank"].map(|name| token(node, name, "deploy", &[name]));
    let secret = upload(node, &bank, "secret");
    let theirs = upload_image(node, &bank, "bank:1", &secret);
    assert_allowed(call(node, &bank, "PUT components/bank", &theirs));

    let put = |doc: &Value| call(node, &shop, "PUT components/shop", doc);
    let is_missing = || {
        let list = json!({"blobs": {&secret: 6}});
        call(node, &shop, "POST blobs/missing", &list)
            .1
            .contains(&secret)
    };
    assert!(is_missing());
    assert_denied(put(&theirs), "use blob");
    let files =
        json!({"image": "app:1", "volumes": [{"type": "files", "source": secret, "target": "/x"}]});
    assert_denied(put(&files), &secret);
    let mount = json!({"source": "shop", "target": "/x", "seed": format!("{secret},{secret}")});
    let seeded = json!({
        "components": {"shop": {"service": "web", "definition": {"image": "app:1", "kind": "job", "volumes": [mount]}}},
    });
    assert_denied(call(node, &shop, "PUT projects/shop", &seeded), &secret);
    // An image must not name another project's archive as a layer.
    let image = upload_image(node, &shop, "app:1", &secret);
    assert_denied(put(&image), "use blob");

    upload(node, &shop, "secret");
    assert!(!is_missing());
    assert_allowed(put(&files));
}

#[test]
#[ignore = "requires Docker and docker-registry"]
fn cached_private_image_is_deployed_and_started_without_its_registry() {
    let users = "bank:$2y$05$hGsm5vydLWh0JnZV12MUiuJtHYB5K.bghlF2bpTH.4S0ti4VbIfDK";
    let registry = ImageRegistry::start(Ipv4Addr::LOCALHOST, Some(users));
    let laptop = Workstation::new();
    let address = registry.address.to_string();
    let login = json!({"auths": {&address: {"auth": BASE64_STANDARD.encode("bank:secret")}}});
    laptop.write("config.json", &login.to_string());
    let base = TestImage::get();
    let private = base.derived(&["ENV PRIVATE=1"]);
    let name = format!("{address}/bank:1");
    let node = &Daemon::start("docker");
    for args in [&["tag", &private.name, &name][..], &["push", &name]] {
        let (code, text) = outcome(
            Command::new("docker")
                .env("DOCKER_CONFIG", laptop.path(""))
                .args(args),
        );
        assert_eq!(code, 0, "{text}");
    }

    let ci = token(node, "ci", "deploy", &["shop"]);
    let put = |doc: &Value| call(node, &ci, "PUT components/shop", doc);
    let job = json!({
        "kind": "job", "image": name, "entrypoint": ["/bin/sh", "-c", "echo ran"],
        "credentials": {"username": "bank", "password": "secret"},
    });
    assert_allowed(put(&job));

    drop(registry);
    assert_allowed(put(&job));
    assert_has(&expect(0, node, "run shop"), &["ran"]);
}

#[test]
#[ignore = "requires Docker"]
fn uploaded_image_does_not_replace_the_tag_that_it_names() {
    let base = TestImage::get();
    let victim = base.derived(&["ENV VICTIM=1"]);
    let id = |name: &str| image::json("GET", &format!("/images/{name}/json"), None)["Id"].clone();
    let before = id(&victim.name);
    let node = &Daemon::start("docker");
    let ci = token(node, "ci", "deploy", &[]);
    let empty_tar = upload(node, &ci, &"\0".repeat(1024));
    let job = upload_image(node, &ci, &victim.name, &empty_tar);
    assert_allowed(call(node, &ci, "PUT components/shop", &job));

    // The job fails, but only after its image was loaded.
    code_and_text(node, &["run", "shop"]);

    let pinned = ImageRef::parse(job["pinned"].as_str().expect("a text")).expect("a reference");
    let loaded = TestImage {
        name: pinned.kept().expect("a digest").to_string(),
    };
    assert_ne!(id(&loaded.name), before);
    assert_eq!(id(&victim.name), before);
}

#[test]
#[ignore = "requires Docker"]
fn deploy_token_cannot_mount_a_volume_that_maelstrom_did_not_create() {
    let node = &Daemon::start("docker");
    let ci = token(node, "ci", "deploy", &["shop"]);
    // The name is within the project, and the node has had no time to report the volume.
    let volume = format!("shop_foreign{}", std::process::id());
    image::json("POST", "/volumes/create", Some(&json!({"Name": volume})));

    let responses = ["/data", "/data:ro"].map(|target| {
        let mount = format!("{volume}:{target}");
        let doc = json!({"image": "app:1", "pull": "never", "volumes": [mount]});
        let project = json!({"components": {"shop-web": {"definition": doc}}});
        [
            call(node, &ci, "PUT components/shop", &doc),
            call(node, &ci, "PUT projects/shop", &project),
        ]
    });

    image::json("DELETE", &format!("/volumes/{volume}"), None);
    for response in responses.into_iter().flatten() {
        assert_denied(response, "was not created by Maelstrom");
    }
}

#[test]
#[ignore = "requires Docker"]
fn volume_that_a_token_named_is_checked_when_the_container_is_created() {
    let image = TestImage::get();
    let node = &Daemon::start("docker");
    let ci = token(node, "ci", "deploy", &["shop"]);
    let bound = json!({"type": "none", "o": "bind", "device": "/etc"});
    // Labels prove nothing about a volume with options.
    let marked = json!({"DriverOpts": bound, "Labels": {"maelstrom.claimed": "true"}});
    for (kind, mut request) in [("unmarked", json!({})), ("bound", marked)] {
        let volume = format!("shop_{kind}{}", std::process::id());
        let job = json!({
            "kind": "job", "image": image.name, "pull": "never", "volumes": [format!("{volume}:/data")],
            "entrypoint": ["/bin/sh", "-c", "echo mounted"],
        });
        assert_allowed(call(node, &ci, "PUT components/shop", &job));
        request["Name"] = volume.as_str().into();
        image::json("POST", "/volumes/create", Some(&request));
        let (code, text) = code_and_text(node, &["run", "shop"]);
        image::json("DELETE", &format!("/volumes/{volume}"), None);
        assert_ne!(code, 0, "{text}");
        assert_has(&text, &["only a token asked for it"]);
        assert_eq!(code_and_text(node, &["comp", "rm", "shop", "--yes"]).0, 0);
    }
}
