//! What `bench` and `papers` share: one driver that runs a [`workload`] on the test bed, a Debian [`vm`] with services on
//! top of it, their [`clients`] and [`load`]s, and the [`chart`]s.

pub mod chart;
pub mod clients;
pub mod load;
pub mod spread;
pub mod vm;
pub mod workload;

use pollux_image::Image;

/// The source of a server whose requests take a given CPU time.
pub const BUSY_SOURCE: &str = include_str!("busy.c");

/// Returns the flags of `pollux run` that boot a RISC-V image.
pub fn image_args(image: &Image) -> Vec<String> {
    vec![
        format!("--kernel={}", image.kernel.display()),
        format!("--initrd={}", image.initrd.display()),
        format!("--disk={}", image.disk.display()),
        format!("--append={}", image.command_line),
    ]
}
