//! What a container needs from its engine: GPUs, an OCI runtime and volume drivers.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use crate::component::container::words;
use crate::component::{Component, Workload, values, volumes};
use crate::constraint::Constraint;
use crate::fields::ToDocValue;
use crate::reader::{Errors, Field, MASK, Object};
use crate::schema::{FieldSpec, FieldType};

/// The label that is `true` on nodes whose engine can provide GPUs.
pub const GPU_LABEL: &str = "engine/gpu";

/// The label that is `true` on nodes with this OCI runtime. `None` for the built-in runtime, and
/// for containerd shims, which Docker can use without listing them.
pub fn runtime_label(runtime: &str) -> Option<String> {
    (runtime != "runc" && !runtime.starts_with("io.containerd."))
        .then(|| format!("engine/runtime.{runtime}"))
}

/// A request for GPUs or other accelerators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DeviceRequest {
    pub driver: Option<String>,
    /// `None` for all devices, or for those in `device_ids`.
    pub count: Option<u32>,
    pub device_ids: Vec<String>,
    pub capabilities: Vec<String>,
    pub options: BTreeMap<String, String>,
}

impl DeviceRequest {
    pub(super) fn read_all(field: &Field<'_>, e: &mut Errors) -> Vec<Self> {
        let items = field.items(e, "a list whose items are `all`, a GPU count or an object");
        items
            .iter()
            .filter_map(|item| {
                if item.is_object() {
                    return item.object(e, |object, e| Some(Self::read(object, e)));
                }
                Some(Self {
                    count: device_count(item, e),
                    capabilities: vec!["gpu".to_owned()],
                    ..Self::default()
                })
            })
            .collect()
    }

    fn read(object: &Object<'_>, e: &mut Errors) -> Self {
        let field = object.get("count");
        let count = device_count(&field, e);
        let device_ids = words(&object.get("device_ids"), e);
        if count.is_some() && !device_ids.is_empty() {
            field.reject(
                e,
                "conflicts with `device_ids`",
                "only one of the two fields",
            );
        }

        let capabilities = object.get("capabilities").with(e, words);
        Self {
            driver: object.get("driver").parsed(e, volumes::check_name),
            count,
            device_ids,
            capabilities: capabilities.unwrap_or_else(|| vec!["gpu".to_owned()]),
            options: driver_options(object, e),
        }
    }

    /// Names the devices for consent, such as `nvidia:all`.
    pub(super) fn describe(&self) -> String {
        let devices = match self.count {
            Some(count) => format!("count={count}"),
            None if self.device_ids.is_empty() => "all".to_owned(),
            None => self.device_ids.join("+"),
        };
        format!("{}:{devices}", self.driver.as_deref().unwrap_or("gpu"))
    }

    /// The Container Device Interface also provides devices other than GPUs.
    fn needs_gpu(&self) -> bool {
        self.driver.as_deref() != Some("cdi")
            || self.device_ids.iter().any(|id| id.contains("/gpu="))
    }
}

impl ToDocValue for DeviceRequest {
    fn written(&self) -> Value {
        json!(self)
    }

    fn field_type() -> FieldType {
        let list = Vec::<String>::field_type;
        FieldType::StringOrObject(vec![
            FieldSpec::scalar("driver").with_help("Device driver, such as nvidia or cdi"),
            FieldSpec::scalar("count").with_help("Number of devices [default: all]"),
            FieldSpec::new("device_ids", list()).with_help("IDs of specific devices"),
            FieldSpec::new("capabilities", list())
                .with_help("Required capabilities [default: gpu]"),
            FieldSpec::new("options", FieldType::Map).with_help("Driver options"),
        ])
    }
}

/// How Docker creates a named volume that does not exist yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VolumeDriver {
    pub volume: String,
    pub driver: String,
    pub options: BTreeMap<String, String>,
}

impl VolumeDriver {
    pub(super) fn read_all(field: &Field<'_>, e: &mut Errors) -> Vec<Self> {
        let items = field.items(e, "a list of objects with `volume`, `driver` and `options`");
        items
            .iter()
            .filter_map(|item| item.object(e, Self::read))
            .collect()
    }

    fn read(object: &Object<'_>, e: &mut Errors) -> Option<Self> {
        let driver = object
            .get("driver")
            .parsed(e, |text| values::key(text, "a driver name"));
        Some(Self {
            driver: driver.unwrap_or_else(|| "local".to_owned()),
            options: driver_options(object, e),
            volume: object
                .get("volume")
                .required(e, "a volume name", volumes::check_name)?,
        })
    }

    /// Lists the driver and its options for consent, without passwords.
    pub(super) fn describe(&self) -> String {
        let mut parts = vec![self.driver.clone()];
        for (name, value) in &self.options {
            parts.extend(format!("{name}={value}").split(',').map(|option| {
                match option.trim_start_matches("o=").split_once('=') {
                    Some((name, _)) if name.contains("pass") || name.contains("secret") => {
                        format!("{name}={MASK}")
                    }
                    _ => option.to_owned(),
                }
            }));
        }
        parts.join(" ")
    }
}

impl ToDocValue for VolumeDriver {
    fn written(&self) -> Value {
        json!(self)
    }

    fn field_type() -> FieldType {
        FieldType::Object(vec![
            FieldSpec::scalar("volume").with_help("Volume name"),
            FieldSpec::scalar("driver").with_help("Volume driver [default: local]"),
            FieldSpec::new("options", FieldType::Map)
                .with_help("Driver options, which are not encrypted"),
        ])
    }
}

fn device_count(field: &Field<'_>, e: &mut Errors) -> Option<u32> {
    match &*field.scalar(e)? {
        "all" | "-1" => None,
        _ => field.whole(e, 0..=1024),
    }
}

pub(super) fn driver_options(object: &Object<'_>, e: &mut Errors) -> BTreeMap<String, String> {
    let options = object
        .get("options")
        .pairs(e, |key| values::key(key, "a name"), |_| Ok(()));
    options.unwrap_or_default()
}

impl Component {
    /// The placement constraints that `gpus` and `runtime` imply.
    pub fn engine_constraints(&self) -> Vec<Constraint> {
        let Workload::Image(image) = &self.workload else {
            return Vec::new();
        };
        let needs_gpu = image.container.gpus.iter().any(DeviceRequest::needs_gpu);
        let runtime = image.container.runtime.as_deref().and_then(runtime_label);
        let labels = [needs_gpu.then_some(GPU_LABEL), runtime.as_deref()]
            .into_iter()
            .flatten();
        labels.map(|key| Constraint::equals(key, "true")).collect()
    }
}
