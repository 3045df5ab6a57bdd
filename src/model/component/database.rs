//! Recognizes databases, caches and brokers by their well-known image names and ports.

use crate::component::{Component, Workload};

/// The default ports of databases, caches and brokers.
pub const DATABASE_PORTS: [u16; 16] = [
    1433, 1521, 2181, 2379, 3306, 4222, 5432, 5672, 6379, 9042, 9092, 9200, 9300, 11211, 26257,
    27017,
];

const DATABASE_IMAGES: &str = "postgres postgis pgvector timescaledb mysql mysql-server mariadb redis valkey keydb dragonfly \
                            memcached mongo rabbitmq elasticsearch opensearch cassandra zookeeper nats";

/// Whether an image reference names a well-known database, in any registry and version.
pub fn is_database_image(reference: &str) -> bool {
    let path = reference.split('@').next().unwrap_or_default();
    let name = path.rsplit('/').next().and_then(|it| it.split(':').next());
    DATABASE_IMAGES.split(' ').any(|known| Some(known) == name)
}

impl Component {
    pub fn has_database_image(&self) -> bool {
        matches!(&self.workload, Workload::Image(image) if is_database_image(&image.reference))
    }

    /// Whether the component has the image of a well-known database, or declares the port of one.
    pub fn is_database(&self) -> bool {
        let mut ports = self.declared_ports();
        self.has_database_image() || ports.any(|port| DATABASE_PORTS.contains(&port))
    }
}
