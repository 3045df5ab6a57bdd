//! Pins image tags to digests on write, so that all nodes run the same image. If resolution fails,
//! the response carries a warning.

use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;
use maelstrom_model::component::{Image, PullPolicy, Workload};
use maelstrom_model::image::ImagePin;
use maelstrom_runtime::{ImageDigest, Runtime};
use serde_json::Value;

use crate::Catalog;

/// An image digest could not be resolved from a registry.
#[derive(Debug)]
pub struct UnresolvedDigest {
    /// User-facing warning.
    pub note: String,
    /// Whether a registry digest is retained because its registry could not be asked.
    pub is_kept: bool,
    /// Whether the tag has come from its registry before.
    pub was_pulled: bool,
    /// Why the registry has not said whether it has the tag.
    pub outage: Option<String>,
}

/// Resolves the image tag and adds its digest to the component's document. An invalid document is
/// returned unchanged, to be rejected by later validation. With `is_pulled`, the user has asked for the
/// registry's image, which is then waited for longer.
pub async fn pin(
    runtime: &Arc<dyn Runtime>,
    catalog: &Catalog,
    name: &ComponentName,
    mut doc: Value,
    is_pulled: bool,
) -> (Value, Option<UnresolvedDigest>) {
    let Ok(Component {
        workload: Workload::Image(mut image),
        ..
    }) = Component::parse(name, &doc)
    else {
        return (doc, None);
    };
    // Skip images that already have a digest or are never pulled. The latter resolve to whichever
    // local image each node has under that name.
    if image.pinned.is_some() || image.reference.contains('@') || image.pull == PullPolicy::Never {
        return (doc, None);
    }

    catalog.unseal_login(name, &mut image);
    let before = pinned_before(catalog, name, &image);
    // The next build replaces a local image, but only its registry replaces a registry's image.
    let of_registry = before.clone().filter(|before| !before.is_local);
    image.pinned = of_registry.map(|before| before.digest);
    if is_pulled {
        image.pull = PullPolicy::Always;
    }
    let found = runtime.digest(&image).await;

    let outage = match &found {
        Ok(found) => found.outage.clone(),
        Err(why) => why.unavailable.then(|| why.reason.clone()),
    };
    let was_pulled = image.pinned.is_some();
    let unresolved = |note: String| UnresolvedDigest {
        note: format!("image {} {note}", image.reference),
        is_kept: was_pulled && outage.is_some(),
        was_pulled,
        outage,
    };

    // The node's own copy of an uploaded image is that upload, not a new build.
    if !found.as_ref().is_ok_and(|found| !found.is_local)
        && let Some(pinned) = uploaded_before(catalog, name, &image)
    {
        ImagePin::new(pinned, Some("cluster")).apply(&mut doc);
        return (
            doc,
            Some(unresolved("stays pinned to its last upload".to_owned())),
        );
    }

    let note = match (&found, &before) {
        (Ok(found), _) if !found.is_local => None,
        (Ok(_), _) => Some(
            "was built or loaded on this node; load the image on the other nodes too".to_owned(),
        ),
        (Err(why), Some(before)) => Some(format!("stays pinned to {}: {why}", before.digest)),
        (Err(why), None) => Some(format!("is not pinned to a digest: {why}")),
    };

    if let Some(pin) = found.ok().or(before) {
        let pinned = format!("{}@{}", image.reference, pin.digest);
        ImagePin::new(pinned, pin.is_local.then_some("local")).apply(&mut doc);
    }
    (doc, note.map(unresolved))
}

/// Returns the upload that the current definition has for the same tag.
fn uploaded_before(catalog: &Catalog, name: &ComponentName, image: &Image) -> Option<String> {
    let definitions = catalog.read();
    let Workload::Image(before) = &definitions.component(name)?.value.workload else {
        return None;
    };
    let digest = before.pinned.as_ref()?;
    (before.pull == PullPolicy::Cluster && before.reference == image.reference)
        .then(|| format!("{}@{digest}", image.reference))
}

/// Returns the digest pinned for the same tag in the current definition.
fn pinned_before(catalog: &Catalog, name: &ComponentName, image: &Image) -> Option<ImageDigest> {
    match &catalog.read().component(name)?.value.workload {
        // The digest of an uploaded image is not valid in an image registry.
        Workload::Image(before) if before.pull == PullPolicy::Cluster => None,
        Workload::Image(before) if before.reference == image.reference => Some(ImageDigest {
            digest: before.pinned.clone()?,
            is_local: before.pull == PullPolicy::Local,
            outage: None,
        }),
        Workload::Image(_) | Workload::Command(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::{InstanceId, NodeId};
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::{Hlc, Kind, Registry, WritePrecondition};
    use maelstrom_model::failure::Phase;
    use maelstrom_runtime::{
        AdoptedInstance, BoxFuture, InstanceSpec, ProgressCallback, RunningInstance, RuntimeError,
    };
    use serde_json::json;

    use super::*;
    use maelstrom_registry::rows::{Definitions, json_row};

    const ONE: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";

    /// Stub runtime that returns a fixed digest or error.
    #[derive(Debug)]
    struct StubRuntime(Result<String, RuntimeError>);

    impl Runtime for StubRuntime {
        fn name(&self) -> &'static str {
            "docker"
        }
        fn detach(&self) {}
        fn digest<'a>(&'a self, _: &'a Image) -> BoxFuture<'a, Result<ImageDigest, RuntimeError>> {
            let of_registry = |digest| ImageDigest {
                digest,
                is_local: false,
                outage: None,
            };
            Box::pin(async move { self.0.clone().map(of_registry) })
        }
        fn start<'a>(
            &'a self,
            _: &'a InstanceSpec,
            _: ProgressCallback,
        ) -> BoxFuture<'a, Result<RunningInstance, RuntimeError>> {
            unreachable!("nothing is started here")
        }
        fn freeze<'a>(&'a self, _: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>> {
            unreachable!("nothing is frozen here")
        }
        fn thaw<'a>(&'a self, _: &'a InstanceId) -> BoxFuture<'a, Result<(), RuntimeError>> {
            unreachable!("nothing is thawed here")
        }
        fn stop<'a>(
            &'a self,
            _: &'a InstanceId,
            _: &'a str,
            _: std::time::Duration,
        ) -> BoxFuture<'a, Result<(), RuntimeError>> {
            unreachable!("nothing is stopped here")
        }
        fn adopt(&self) -> BoxFuture<'_, Result<Vec<AdoptedInstance>, RuntimeError>> {
            unreachable!("nothing is adopted here")
        }
    }

    fn name() -> ComponentName {
        "api".parse().expect("a name")
    }

    /// Returns the definition after a put, and any warning.
    async fn put(
        engine: Result<&str, &str>,
        catalog: &Catalog,
        doc: Value,
    ) -> (Component, Option<String>) {
        let engine: Arc<dyn Runtime> = Arc::new(StubRuntime(
            engine
                .map(str::to_owned)
                .map_err(|why| RuntimeError::new(Phase::Pull, why.to_owned())),
        ));
        let (doc, warning) = pin(&engine, catalog, &name(), doc, false).await;
        let warning = warning.map(|unresolved| unresolved.note);
        (
            Component::parse(&name(), &doc).expect("a component"),
            warning,
        )
    }

    fn catalog(before: Option<&Component>) -> Catalog {
        let mut registry = Registry::restore(NodeId(1), Hlc(1), []);
        if let Some(before) = before {
            let row = json_row(&before.to_doc());
            registry
                .put(Kind::COMPONENT, "api", row, WritePrecondition::Any, Wall(1))
                .expect("written");
        }
        let secret = maelstrom_transport::token::Secret::from_bytes([1; 32]);
        let seal = crate::ClusterKey::new(maelstrom_base::id::ClusterId(1), &secret);
        Catalog::new(Definitions::of(&registry), seal)
    }

    fn runs(component: &Component) -> String {
        match &component.workload {
            Workload::Image(image) => image.resolved_reference(),
            Workload::Command(_) => panic!("an image was put"),
        }
    }

    #[tokio::test]
    async fn tag_is_preserved_and_pinned_digest_runs() {
        let (component, note) = put(Ok(ONE), &catalog(None), json!({"image": "team/app:1"})).await;
        assert_eq!((runs(&component), note), (format!("team/app@{ONE}"), None));
        assert_eq!(component.to_doc()["image"], "team/app:1");
        assert_eq!(component.to_doc()["pinned"], format!("team/app:1@{ONE}"));
    }

    #[tokio::test]
    async fn unreachable_registry_warns_and_keeps_pin() {
        let away = Err("registry docker.io cannot be reached");
        let (component, note) = put(away, &catalog(None), json!({"image": "team/app:1"})).await;
        assert_eq!(runs(&component), "team/app:1");
        assert!(
            note.is_some_and(
                |note| note.contains("not pinned") && note.contains("cannot be reached")
            )
        );
        let (before, _) = put(Ok(ONE), &catalog(None), json!({"image": "team/app:1"})).await;
        let (again, note) = put(
            away,
            &catalog(Some(&before)),
            json!({"image": "team/app:1"}),
        )
        .await;
        assert_eq!(
            again, before,
            "nothing is replaced because a registry is away"
        );
        assert!(note.is_some_and(|note| note.contains("stays pinned")));
        let (other, _) = put(
            away,
            &catalog(Some(&before)),
            json!({"image": "team/app:2"}),
        )
        .await;
        assert_eq!(runs(&other), "team/app:2");
    }

    #[tokio::test]
    async fn local_pin_survives_a_put_through_a_node_without_the_image() {
        let local = json!({"image": "app:1", "pinned": format!("app:1@{ONE}"), "pull": "local"});
        let before = Component::parse(&name(), &local).expect("a component");
        let doc = before.merged(&json!({"image": "app:1"}));
        assert_eq!((doc.get("pinned"), doc.get("pull")), (None, None));

        let (again, _) = put(Err("no such image"), &catalog(Some(&before)), doc).await;

        assert_eq!(again, before);
    }

    #[tokio::test]
    async fn an_upload_stays_pinned_until_a_registry_has_the_tag() {
        let upload = json!({"image": "app:1", "pinned": format!("app:1@{ONE}"), "pull": "cluster"});
        let before = Component::parse(&name(), &upload).expect("a component");
        let catalog = catalog(Some(&before));
        let doc = json!({"image": "app:1"});

        let (again, note) = put(Err("no such image"), &catalog, doc.clone()).await;
        assert_eq!(again, before);
        assert!(note.is_some_and(|note| note.contains("last upload")));

        let (pulled, _) = put(Ok(ONE), &catalog, doc).await;
        assert_eq!(pulled.to_doc().get("pull"), None);
    }

    #[tokio::test]
    async fn digest_references_and_never_pulled_images_are_not_pinned() {
        let exact = format!("team/app@{ONE}");
        for doc in [
            json!({"image": exact}),
            json!({"image": "app:1", "pull": "never"}),
            json!({"command": "app"}),
        ] {
            let (component, note) = put(Err("nobody asks"), &catalog(None), doc).await;
            assert_eq!((component.to_doc().get("pinned"), note), (None, None));
        }
    }
}
