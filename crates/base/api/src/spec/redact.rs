//! Removes the values that may be secret from a specification, for the role `read` and for monitoring systems.
//!
//! Invariant: each table that has free text is destructured without `..`, so a new key does not compile until this
//! file either hides it or lists it as public.

use super::{Container, HealthCheck, Hook, HttpTarget, Machine, Native, Spec, VmSpec, Watch};

/// Stands for a value that was removed.
const HIDDEN: &str = "(hidden)";

impl Spec {
    /// Hides the values of environment variables and of headers, all command lines, the paths of HTTP checks, the
    /// arguments of actions, and the seed. Names, labels and the paths of files stay.
    pub fn redact(&mut self) {
        let Self {
            rng_seed,
            machine,
            health,
            watch,
            version: _,
            name: _,
            labels: _,
            memory: _,
            ports: _,
            aliases: _,
            isolate: _,
            internal: _,
            allow_egress: _,
            console: _,
            clock: _,
            boot_time: _,
            restart: _,
            stop_signal: _,
            stop_timeout: _,
            nets: _,
            protection: _,
            update: _,
            history: _,
        } = self;
        // The guest's keys follow from it.
        *rng_seed = None;
        match machine {
            Machine::Native(native) => redact_native(native),
            Machine::Riscv(vm) | Machine::Kvm(vm) => redact_vm(vm),
        }
        if let Some(health) = health {
            redact_health(health);
        }
        if let Some(Watch { on, programs, interval: _, hung: _, pressure: _, ignore: _ }) = watch {
            programs.fill(HIDDEN.into());
            for reaction in on {
                redact_reaction(reaction);
            }
        }
    }
}

fn redact_native(native: &mut Native) {
    let Native {
        entrypoint,
        command,
        env,
        containers,
        image: _,
        rootfs: _,
        overlay: _,
        user: _,
        workdir: _,
        hostname: _,
        snapshot: _,
        cpu: _,
        cpus: _,
        parallel_threads: _,
        no_code_patches: _,
        trace: _,
        orbit: _,
        log_size: _,
        sysctls: _,
        resolver: _,
        runtime: _,
        binds: _,
        tmpfs: _,
        volumes: _,
        secrets: _,
    } = native;
    redact_args(entrypoint);
    redact_args(command);
    redact_env(env);
    for container in containers {
        redact_container(container);
    }
}

fn redact_container(container: &mut Container) {
    let Container {
        entrypoint,
        command,
        env,
        post_start,
        pre_stop,
        health,
        name: _,
        image: _,
        rootfs: _,
        overlay: _,
        user: _,
        workdir: _,
        restart: _,
        stop_signal: _,
        depends_on: _,
        runtime: _,
        binds: _,
        tmpfs: _,
        secrets: _,
    } = container;
    redact_args(entrypoint);
    redact_args(command);
    redact_env(env);
    for Hook { command, sleep: _ } in post_start.iter_mut().chain(pre_stop) {
        redact_args(command);
    }
    if let Some(health) = health {
        redact_health(health);
    }
}

fn redact_vm(vm: &mut VmSpec) {
    let VmSpec {
        append,
        kernel: _,
        initrd: _,
        bios: _,
        snapshot: _,
        cpus: _,
        rng: _,
        orbit: _,
        engine: _,
        on_reset: _,
        on_panic: _,
        disks: _,
    } = vm;
    if let Some(append) = append {
        *append = HIDDEN.into();
    }
}

fn redact_health(health: &mut HealthCheck) {
    let HealthCheck {
        command,
        http,
        headers,
        tcp: _,
        tls: _,
        interval: _,
        timeout: _,
        retries: _,
        start_period: _,
        disable: _,
    } = health;
    redact_args(command);
    if let Some(HttpTarget { path, port: _ }) = http {
        *path = format!("/{HIDDEN}");
    }
    for header in headers {
        *header = header.split_once(':').map_or_else(|| HIDDEN.into(), |(name, _)| format!("{name}: {HIDDEN}"));
    }
}

/// Even the first one may be an argument, of the image's entry point.
fn redact_args(args: &mut Vec<String>) {
    if !args.is_empty() {
        *args = vec![HIDDEN.into()];
    }
}

fn redact_env(env: &mut [String]) {
    for entry in env {
        entry.truncate(entry.find('=').unwrap_or(entry.len()));
    }
}

/// Keeps `KIND=VERB` of `KIND=VERB[:ARGUMENT]`.
fn redact_reaction(text: &mut String) {
    match text.parse() {
        Ok(super::Reaction { kind, action }) if action.uses_host() => {
            *text = format!("{kind}={}:{HIDDEN}", action.verb())
        }
        Ok(_) => {}
        Err(_) => *text = HIDDEN.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn redacted(spec: Value) -> Value {
        let mut spec: Spec = serde_json::from_value(spec).unwrap();
        spec.redact();
        let value = serde_json::to_value(&spec).unwrap();
        assert_eq!(serde_json::from_value::<Spec>(value.clone()).unwrap(), spec, "a client can parse it");
        assert!(!value.to_string().contains("5ec2e7"), "{value}");
        value
    }

    #[test]
    fn redacted_specification_has_no_secret() {
        let args = json!(["--password=5ec2e7", "5ec2e7"]);
        let health = json!({ "command": args, "http": "80/5ec2e7?key=5ec2e7", "headers": ["Authorization: 5ec2e7"] });
        let hook = json!({ "command": args });
        let container = json!({
            "entrypoint": args, "command": args, "env": ["A=5ec2e7"],
            "health": health, "post-start": hook, "pre-stop": hook,
        });
        let native = json!({ "entrypoint": args, "command": args, "env": ["A=5ec2e7"], "container": [container] });
        let on = ["any=stop", "hang=webhook:http://a/5ec2e7", "any=exec:5ec2e7", "any=5ec2e7", "http://5ec2e7?a=stop"];
        let spec = redacted(json!({
            "rng-seed": format!("{:0<64}", "5ec2e7"), "health": health, "watch": { "on": on },
            "machine": { "native": native },
        }));
        let on = json!(["any=stop", "hang=webhook:(hidden)", "any=exec:(hidden)", "(hidden)", "(hidden)"]);
        assert_eq!(spec["watch"]["on"], on);
        assert_eq!(spec["health"]["headers"], json!(["Authorization: (hidden)"]));
        assert_eq!(spec["machine"]["native"]["env"], json!(["A"]));
        for kind in ["riscv", "kvm"] {
            redacted(json!({ "machine": { kind: { "append": "password=5ec2e7" } } }));
        }
    }
}
