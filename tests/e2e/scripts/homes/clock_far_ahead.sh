# shellcheck shell=bash disable=SC2154
afield agent start
AFIELD_TEST_CLOCK_OFFSET_MS=60000 add
$there afield trust limit "$(afield key --fingerprint)" volumes=yes
mkdir project
cd project || exit
printf '[package]\nname = "p"\nversion = "0.1.0"\n' > Cargo.toml
afield init --approve

status=0
afield run --on big touch ran 2> said || status=$?
equal $status 125
grep "clock of node big is .* ahead of home's.*target.*timedatectl.*--node-volume" said
test ! -e ran
says 'clock of node big' afield run --on big --node-volume target true
says 'clock of node big' afield run --on big --no-project true

# No build compares the times of these files.
echo 'volumes = ["data"]' > afield.toml
afield init --approve
says 'clock of node big' afield run --on big true
