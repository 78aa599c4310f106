//! The reference: QEMU's `virt` board with exactly the CPU extensions that Pollux implements.
//!
//! RAM is a shared file, so the results can be read directly.

use crate::record::{RAM_BYTES, RECORDS_OFFSET};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

pub(crate) const QEMU: &str = "qemu-system-riscv64";

/// The `rv64i` base plus Pollux's extensions. With `svadu` and without `svade`, `menvcfg.ADUE` controls the
/// accessed and dirty bits.
const CPU: &str = "rv64i,m=on,a=on,f=on,d=on,c=on,s=on,u=on,zicsr=on,zifencei=on,zicntr=on,zihintpause=on,\
                   b=on,zba=on,zbb=on,zbs=on,zicbom=on,zicboz=on,sstc=on,sv39=on,sv48=on,svade=off,svadu=on,\
                   zicond=on,zimop=on,zca=on,zcb=on,zcmop=on,zawrs=on,zacas=on,zfa=on,zfhmin=on,zbc=on,\
                   zbkb=on,svinval=on,svnapot=on,svpbmt=on,\
                   pmp=on,mmu=on,pmu-mask=0";

/// Timeout for one batch.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Boots `image` and returns the final contents of the memory that it occupies.
pub(crate) fn run(image: &[u8]) -> Vec<u8> {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let firmware = directory.path().join("image.bin");
    let ram = directory.path().join("ram");
    fs::write(&firmware, image).expect("write the firmware image");
    let backend = format!("memory-backend-file,id=ram,size={RAM_BYTES},mem-path={},share=on", ram.display());
    let mut qemu = Command::new(QEMU)
        .args(["-machine", "virt,memory-backend=ram", "-cpu", CPU, "-m", &format!("{}M", RAM_BYTES >> 20)])
        .args(["-object", &backend, "-bios"])
        .arg(&firmware)
        .args(["-display", "none", "-serial", "none", "-monitor", "none"])
        .stdin(Stdio::null())
        .spawn()
        .expect("start QEMU");
    let started = Instant::now();
    loop {
        if let Some(status) = qemu.try_wait().expect("poll the QEMU process") {
            assert!(status.success(), "QEMU failed: {status}");
            break;
        }
        if started.elapsed() > TIMEOUT {
            qemu.kill().expect("kill QEMU");
            qemu.wait().expect("wait for QEMU to exit");
            eprintln!("QEMU did not finish within {TIMEOUT:?}");
            break;
        }
        thread::sleep(Duration::from_millis(10));
    }
    let mut bytes = fs::read(&ram).expect("read QEMU's memory file");
    bytes.truncate(image.len().max(RECORDS_OFFSET));
    bytes
}
