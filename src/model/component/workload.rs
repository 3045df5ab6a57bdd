//! Parses and serializes a component's workload: an image or a command.

use serde_json::{Map, Value, json};

use crate::component::{
    Command, Component, ContainerOptions, Credentials, Image, PullPolicy, Workload,
};
use crate::fields::FieldSet;
use crate::image::ImageRef;
use crate::reader::{Errors, MASK, Object};
use crate::schema::{FieldSpec, Flag, Heading};
use crate::validation::ValueError;

impl Workload {
    pub(super) fn read(top: &Object<'_>, e: &mut Errors) -> Self {
        let image = top.get("image");
        let command = top.get("command");
        if image.is_given() || !command.is_given() {
            let reference = top.get("image.reference");
            if !image.is_given() {
                let allowed = "an image such as nginx:1, or a command such as \"server\"";
                image.reject(e, "is required unless `command` is set", allowed);
            } else if !reference.is_given() {
                reference.reject(e, "is missing", "an image such as nginx:1");
            }

            let image = Image::read(Credentials::read(top, e), top, e);
            if matches!(image.pull, PullPolicy::Cluster | PullPolicy::Local)
                && image.pinned.is_none()
            {
                let problem = "is set by Maelstrom, and applies only to a pinned image";
                top.get("pull")
                    .reject(e, problem, "`missing`, `always` or `never`");
            }
            return Self::Image(image);
        }

        let image_fields = ["pinned", "pull", "credentials", "entrypoint", "init"];
        for &field in image_fields
            .iter()
            .chain(ContainerOptions::exclusive_fields())
        {
            let field = top.get(field).secret();
            if field.is_given() {
                let allowed = "omit this field, or set an image";
                field.reject(e, "requires an image", allowed);
            }
        }

        let program = Command::read(top, e);
        if program.argv.first().is_some_and(String::is_empty) || command.is_empty_list() {
            command.reject(
                e,
                "must specify an executable",
                "an executable and its arguments",
            );
        }
        if program.files.is_some() && program.cwd.is_some() {
            top.get("cwd").reject(
                e,
                "cannot be set when code is uploaded, because the uploaded directory is the working directory",
                "omit this field",
            );
        }
        Self::Command(program)
    }

    pub(super) fn write(&self, set: FieldSet, doc: &mut Map<String, Value>) {
        match self {
            Self::Image(image) => {
                image.write(set, doc);
                doc.insert("image".to_owned(), json!(image.reference));
                let credentials = image.credentials.as_ref();
                // Exclude registry credentials from the fingerprint, because running instances do
                // not depend on them.
                if set.has(true, &credentials, &None) {
                    let credentials = credentials
                        .map(|l| json!({"username": l.username, "password": l.password}));
                    doc.insert("credentials".to_owned(), json!(credentials));
                }
            }
            Self::Command(command) => command.write(set, doc),
        }
    }
}

impl Image {
    /// Returns the reference to pull and run, preferring the pinned digest over the tag.
    pub fn resolved_reference(&self) -> String {
        match (&self.pinned, ImageRef::parse(&self.reference)) {
            (Some(digest), Ok(parts)) => ImageRef {
                tag: None,
                digest: Some(digest.clone()),
                ..parts
            }
            .to_string(),
            (Some(_), Err(_)) | (None, _) => self.reference.clone(),
        }
    }
}

impl Component {
    /// Copies a newer definition's credentials for the same registry, since the older ones may have
    /// expired.
    pub fn inherit_credentials(&mut self, newer: &Self) {
        let registry =
            |image: &Image| Some(ImageRef::parse(&image.reference).ok()?.listed().registry);
        if let (Workload::Image(image), Workload::Image(newer)) =
            (&mut self.workload, &newer.workload)
            && newer.credentials.is_some()
            && registry(image) == registry(newer)
        {
            image.credentials.clone_from(&newer.credentials);
        }
    }
}

impl Credentials {
    pub(super) fn specs() -> Vec<FieldSpec> {
        let username = FieldSpec {
            help: "Username for a private registry",
            flag: Some(Flag {
                heading: Heading::Runtime,
                position: 1,
                value_name: "USER",
                long: Some("username"),
                ..Flag::default()
            }),
            ..FieldSpec::scalar("credentials.username")
        };
        // The password has no flag, because other users can read command lines.
        let password = FieldSpec::scalar("credentials.password")
            .with_help("Password or token for a private registry, which is stored encrypted");
        vec![username, password]
    }

    fn read(top: &Object<'_>, e: &mut Errors) -> Option<Self> {
        let all = top.get("credentials").secret();
        let username = top.get("credentials.username").secret();
        let password = top.get("credentials.password").secret();
        if all.is_given() && !all.is_object() {
            all.reject(
                e,
                "is not an object",
                "an object with `username` and `password`",
            );
        }
        if !username.is_given() && !password.is_given() {
            return None;
        }

        let text = |text: &str| match text {
            "" => Err(ValueError::new("is empty", "a string")),
            MASK => Err(ValueError::new(
                "is a redacted placeholder, and the component has no stored password for this \
                 username",
                "the actual password",
            )),
            _ => Ok(text.to_owned()),
        };
        let username = username.required(e, "the registry username", text);
        let password = password.required(e, "the password or token for the registry", text);
        Some(Self {
            username: username?,
            password: password?,
        })
    }
}
