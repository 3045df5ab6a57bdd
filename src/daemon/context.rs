//! What every feature of the daemon uses: the [`Context`], the controller runner and the event log.

pub(crate) mod binding_resolver;
pub(crate) mod controller;
pub(crate) mod edit_lock;
pub(crate) mod event_archive;
pub(crate) mod event_log;
pub(crate) mod http_client;
pub(crate) mod takeovers;

use std::sync::Arc;

use maelstrom_base::id::NodeName;
use maelstrom_catalog::Catalog;
use maelstrom_catalog::writer::RegistryWriter;
use maelstrom_gossip::Peer;
use maelstrom_io::clock::Clock;
use maelstrom_model::event_kind::EventKind;
use maelstrom_node::ClusterView;
use maelstrom_observe::events::Subject;
use maelstrom_registry::audit::{AuditEntry, fingerprint};
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rows::revisions;
use maelstrom_runtime::Runtime;

use crate::cluster::Cluster;
use binding_resolver::BindingResolver;
use edit_lock::EditLock;
use event_log::EventLog;
use takeovers::Takeovers;

/// The handles that all features share. State that belongs to one feature stays in its folder.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) me: Peer,
    /// The name with which this node started.
    pub(crate) name: NodeName,
    pub(crate) clock: Clock,
    pub(crate) cluster: Cluster,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) view: Arc<ClusterView>,
    /// Edits that users should see in the event log go through [`Self::audited_edit`].
    pub(crate) registry_writer: RegistryWriter,
    pub(crate) event_log: Arc<EventLog>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) takeovers: Takeovers,
    pub(crate) edit_lock: EditLock,
}

impl Context {
    pub(crate) fn node_bindings(&self) -> BindingResolver<'_> {
        BindingResolver {
            view: &self.view,
            members: &self.cluster.members,
            catalog: &self.catalog,
        }
    }

    /// Records an event about this node.
    pub(crate) fn note_node_event(&self, what: EventKind, text: &str) {
        let subject = Subject::Node(self.name.to_string());
        self.event_log.note(what, subject, None, text);
    }

    /// Applies an edit and records it in this node's event log.
    ///
    /// # Errors
    /// The edit was rejected.
    pub(crate) async fn audited_edit(&self, edit: Edit) -> Result<EditOutcome, EditError> {
        Ok(self.audited(self.registry_writer.edit(edit).await?))
    }

    /// Records an applied edit in this node's event log.
    fn audited(&self, mut edited: EditOutcome) -> EditOutcome {
        let entries = std::mem::take(&mut edited.audit);
        if edited.changed {
            for entry in entries {
                self.audit(entry);
            }
        }
        edited
    }

    fn audit(&self, entry: AuditEntry) {
        let log = &self.event_log;
        let subject = entry.subject;
        let (kind, name) = subject.parts();
        tracing::info!(kind, name, event = %entry.what, "{}", entry.text);

        let component = entry.component.as_ref();
        log.note(entry.what, subject.clone(), component, entry.text);

        let Some((name, before)) = component.zip(entry.before) else {
            return;
        };
        let started = {
            let definitions = self.catalog.read();
            let is_replaced = fingerprint(&definitions, name).is_some_and(|now| now != before);
            is_replaced.then(|| revisions::label(&definitions, name))
        };
        if let Some(label) = started {
            let text = format!("rolling out {label}");
            log.note(EventKind::Rollout, subject, component, &text);
        }
    }
}
