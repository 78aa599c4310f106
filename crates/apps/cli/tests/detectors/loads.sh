# Starts faults and harmless loads side by side, in a guest of either kind. /faults is guests/linux/faults.c.
exec > /dev/null 2>&1
clients() { for _ in 1 2 3; do /faults ask "$@" & done; }

(/faults deaf-server 81 & echo $! > /orphan.pid)
(/faults deaf-server 82 & echo $! > /wrapped.pid; wait; /faults short 999) &
while :; do /faults brief-server 83; /faults short 1; done &
for fault in deadlock rwlocks readers processes robust shellcode crash; do /faults $fault & done
/faults stuck-server 84 & /faults ask 84 x &
/faults mute-server 85 & clients 85 x
/faults deaf-server 86 & /faults ask 86 x &
/faults connect-back 86 /bin/sh &
/tmp/copy unlink &

# The specification silences this one.
/faults itself &

for load in jit long-hold long-read timed-locks idle-pool; do /faults $load & done
while :; do (/faults short 2 &); /faults short 3; done &
/faults prefork 90 &
/faults long-poll 91 & clients 91 x
/faults mute-server 92 & clients 92 x 1
echo 'while read -r line; do echo "$line"; done' > /script
/faults inetd 93 /bin/sh /script & /faults ask 93 x &
