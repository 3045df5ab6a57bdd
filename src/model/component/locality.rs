//! How a component is placed and addressed.
//!
//! The definition alone decides, so that nothing changes when nodes join or leave.

use maelstrom_base::id::ProjectName;

use crate::component::{Component, direct};

/// Where a component runs relative to its project, and how it is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locality<'a> {
    /// Placed on its own, and reached through the service mesh.
    Mesh,
    /// On the node of the project with which it sleeps, and reached through the service mesh.
    ColocatedMesh(&'a ProjectName),
    /// On the node and the Docker networks of its project, whether that sleeps or not. For its
    /// address there, see [`Component::fixed_host_number`].
    Direct(&'a ProjectName),
}

impl<'a> Locality<'a> {
    /// The project on whose node the component runs.
    pub fn project(self) -> Option<&'a ProjectName> {
        match self {
            Self::Mesh => None,
            Self::ColocatedMesh(project) | Self::Direct(project) => Some(project),
        }
    }

    /// Whether the component runs on its project's node.
    pub fn is_colocated(self) -> bool {
        self.project().is_some()
    }

    pub fn is_direct(self) -> bool {
        matches!(self, Self::Direct(_))
    }
}

impl Component {
    pub fn locality(&self) -> Locality<'_> {
        let max = self.max_instances.get();
        let is_static = direct::is_static(self.kind, self.min_instances, max, self.freeze_after);
        match (&self.network_project, &self.sleep_project) {
            (Some(project), _) if is_static => Locality::Direct(project),
            (_, Some(project)) => Locality::ColocatedMesh(project),
            (_, None) => Locality::Mesh,
        }
    }

    /// The project of which the definition claims to be a member. A service in the mesh need not
    /// name its project; only the project's row lists all members.
    pub fn declared_project(&self) -> Option<&ProjectName> {
        self.network_project
            .as_ref()
            .or(self.sleep_project.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn locality_follows_from_project_scale_and_sleep() {
        let shop: ProjectName = "shop".parse().unwrap();
        for (project, max, sleeps, expected) in [
            (None, 1, false, Locality::Mesh),
            (None, 1, true, Locality::ColocatedMesh(&shop)),
            (Some("shop"), 1, false, Locality::Direct(&shop)),
            (Some("shop"), 1, true, Locality::Direct(&shop)),
            (Some("shop"), 2, false, Locality::Mesh),
            (Some("shop"), 2, true, Locality::ColocatedMesh(&shop)),
        ] {
            let mut doc = json!({"image": "app", "project": project, "min": 1, "max": max});
            if sleeps {
                doc["sleep"] = json!({"project": "shop", "after": "1m"});
            }
            let web = Component::parse(&"shop-web".parse().unwrap(), &doc).unwrap();
            assert_eq!(web.locality(), expected, "{doc}");
            let is_declared = project.is_some() || sleeps;
            assert_eq!(web.declared_project().is_some(), is_declared, "{doc}");
        }
    }
}
