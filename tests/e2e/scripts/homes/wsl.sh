# Runs a command below a seccomp listener, as mirrored networking does.
mirrored() {
    python3 -c 'import ctypes, os, struct, subprocess, sys
libc, allow = ctypes.CDLL(None), ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0x7FFF0000))
SECCOMP = {"x86_64": 317, "aarch64": 277}[os.uname().machine]
assert libc.prctl(38, 1, 0, 0, 0) == 0 and libc.syscall(SECCOMP, 1, 8, struct.pack("HP", 1, ctypes.addressof(allow))) > 0
sys.exit(subprocess.call(sys.argv[1:], stdout=2))' "$@"
}
export WSL_DISTRO_NAME=Ubuntu PATH="$PATH:$PWD/My Profile/AppData/Local/Microsoft/WindowsApps"
add
for command in 'run true' 'run --contain true' 'run --spread true' doctor; do
    afield agent stop --force
    refuses networkingMode=nat mirrored afield $command
done
grep -A1 '15 s after' said | grep instanceIdleTimeout=-1
mirrored afield run --on big true

mkdir 'My Profile'; printf '[general]\r\ninstanceIdleTimeout=-1\r\n' >'My Profile/.wslconfig'
says 'ok +WSL that stays up' afield doctor
