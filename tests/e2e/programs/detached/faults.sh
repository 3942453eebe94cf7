# shellcheck shell=bash disable=SC2154,SC2046
# Nothing of a detached job is lost.

a_lost_job_keeps_its_output_and_files() {
    submit run 'echo begun; echo 1 > checkpoint; hold run'
    held run
    await grep -rqs begun "$top"/nodes/box/.local/share/afield/volumes/*/detached/snapshots/*/*.output
    kill_all $(keepers box)
    await is run lost
    exits 125 afield attach run
    has_said '^begun$'
    has_said 'was lost'
    equal "$(< checkpoint)" 1
}

mount_disk() {
    mkdir -p "$top/nodes/box/.local"
    mount "$@" none "$top/nodes/box/.local"
}

a_full_disk_gives_enospc() {
    mount_disk -t tmpfs -o size=64M
    submit run 'echo 1 > checkpoint; hold run; head -c 100M /dev/zero > large || exit 5'
    release run
    exits 5 afield attach run
    has_said 'No space left on device'
    equal "$(< checkpoint)" 1
    test -s large

    # The keeper's overlay holds the deleted file's space.
    await not keepers box > /dev/null
    rm large
    submit next 'head -c 10M /dev/zero > large'
    afield attach next
    equal "$(stat -c %s large)" $((10 << 20))
}

a_disk_that_cannot_hold_a_layer_is_refused() {
    mount_disk -t ramfs
    refuses 'cannot hold.*volumes.directory' submit run true
    ! is run . || fail 'the job is listed'
}

contacts() { pgrep -u "$(id -u)" -f 'agent contact'; }
gateways() { processes box ' --detached'; }

# interrupt POINT VICTIM COMMAND...: kills the command, the contact or the gateway at a point.
interrupt() {
    afield pause-point hold "$1"
    "${@:3}" > "$logs/interrupted" 2>&1 &
    local command=$!
    afield pause-point await "$1"
    case $2 in
        command) kill_all $command $(pgrep -P $command) ;;
        contact) kill_all $(contacts) ;;
        gateway) kill_all $(gateways) ;;
    esac
    afield pause-point release "$1" || :
    wait $command || [ "$2" = command ] || fail "the command has failed: $(< "$logs/interrupted")"
}

killed_submissions() {
    local point victim name
    echo data > .gitignore
    mkdir data
    for point in command-submit gateway-submit gateway-submitted contact-upload; do
        for victim in command contact gateway; do
            name=$point-$victim
            head -c 200K /dev/urandom > data/set
            submit_once() { submit $name "echo >> $gate/$name.runs; hold $name; cat data/* | cksum > $name" --send data; }
            interrupt $point $victim submit_once
            if [ $name = command-submit-command ]; then
                refuses 'no detached job is named' afield attach $name
                submit_once
            fi

            release $name
            await is $name finished
            afield attach $name
            equal "$(< $name) $(wc -l < "$gate/$name.runs")" "$(cksum < data/set) 1"
        done
    done
}

killed_fetches() {
    local point victim script='for i in 1 2 3; do echo job >> old$i; done; rm gone; mkdir -p new/deep; seq 200000 > new/deep/file'
    for point in command-place command-settle gateway-settled; do
        for victim in command contact gateway; do
            rm -rf -- * "$top/copies/native"
            for name in old1 old2 old3 gone; do echo base > $name; done
            cp -a . "$top/copies/native"
            (cd "$top/copies/native" && sh -ec "$script")

            submit $point-$victim "$script"
            interrupt $point $victim afield attach $point-$victim
            afield attach $point-$victim
            equal_trees . "$top/copies/native"
        done
    done
}
