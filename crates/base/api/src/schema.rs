//! The OpenAPI schemas of the types that JSON has as text.

use crate::spec::{Console, Destination, HttpTarget, InterfaceAddress, Mac, Port, Seed, Signal};
use crate::units::{ByteSize, Interval};
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};

macro_rules! text_schemas {
    ($($name:ty: $description:literal, $example:literal;)*) => {$(
        impl utoipa::ToSchema for $name {}

        impl utoipa::PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                ObjectBuilder::new().schema_type(Type::String).description(Some($description)).examples([$example]).into()
            }
        }
    )*};
}

text_schemas! {
    ByteSize: "A number of bytes with a unit. Units are powers of 1024.", "512M";
    Interval: "A duration of at most one year, with a unit.", "300ms";
    Seed: "64 hexadecimal digits.", "0101010101010101010101010101010101010101010101010101010101010101";
    Signal: "The name of a signal, or a number from 1 to 64.", "SIGINT";
    HttpTarget: "`PORT[/PATH]`.", "8080/healthz";
    InterfaceAddress: "`IP/PREFIX`, with a prefix of 8 to 30.", "10.1.0.50/24";
    Mac: "A unicast Ethernet address.", "02:00:00:00:00:01";
    Destination: "`IP[/PREFIX][:PORT]` or `host[:PORT]`.", "host:5432";
    Port: "`[[HOST_IP:]HOST_PORT:]GUEST_PORT[/tcp|/udp|/proxy-v1|/proxy-v2]`.", "8080:80";
    Console: "`stdio`, `attach`, `none`, `socket=PATH` or `file=PATH`.", "attach";
}
