//! Finds the secrets that were stored before the latest rotation of the cluster key.

use maelstrom_catalog::Catalog;
use maelstrom_catalog::certificate_keys;
use maelstrom_model::encrypted::Holder;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::alerts::AlertRows;
use maelstrom_registry::rows::offsite::{OffsiteRows, RowName};
use maelstrom_registry::rows::settings::SettingRows;
use maelstrom_registry::secrets::row_of;

/// Describes each secret that the holder of an earlier key may know.
pub(crate) fn secrets(catalog: &Catalog) -> Vec<String> {
    let values = values(catalog);
    let key = &catalog.cluster_key;
    let definitions = catalog.read();
    let settings = definitions.settings.iter().filter(|(name, setting)| {
        let both = SettingRows::key(&name.row_name()).ok().zip(setting.row());
        both.is_some_and(|(row_key, row)| key.is_exposed(&row_key, row))
    });
    let own = definitions
        .certificates
        .0
        .iter()
        .filter(|(name, certificate)| {
            certificate.is_own() && certificate_keys::is_exposed(key, name, certificate)
        });
    let alerts = definitions.alerts.0.iter().filter(|(name, alert)| {
        AlertRows::key(name).is_ok_and(|row_key| key.is_exposed(&row_key, &alert.value))
    });
    let logins = definitions
        .components()
        .filter(|entry| catalog.is_login_exposed(&entry.value));
    let offsite = definitions.offsite.config.iter().filter(|config| {
        OffsiteRows::key(&RowName::Config)
            .is_ok_and(|row_key| key.is_exposed(&row_key, &row_of(&config.sealed)))
    });

    let exposed = settings
        .map(|(name, _)| name.to_string())
        .chain(own.map(|(name, _)| format!("the key of certificate {name}")))
        .chain(alerts.map(|(name, _)| format!("the URL of alert {name}")))
        .chain(offsite.map(|_| "the password and credentials of the off-site backup".to_owned()))
        .chain(
            logins.map(|entry| format!("the registry password of component {}", entry.value.name)),
        );
    exposed.chain(values).collect()
}

/// The variables and headers that are encrypted inside definitions.
fn values(catalog: &Catalog) -> Vec<String> {
    let holders: Vec<_> = {
        let definitions = catalog.read();
        let components = definitions.names().cloned().map(Holder::Component);
        let sources = definitions.sources.keys().cloned().map(Holder::Source);
        components.chain(sources).collect()
    };
    let described = holders.iter().filter_map(|holder| {
        let names = catalog.exposed_values(holder).join(", ");
        (!names.is_empty()).then(|| format!("{names} of {holder}"))
    });
    described.collect()
}
