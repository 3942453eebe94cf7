# Scenarios for tests/storage/encrypt.rs, one function each.

prepare() {
    mkdir project; initialize project/vault; cd project
    LAYERS="--encrypt vault --password-file $HOME/password"
}

# Starts a shell as a job. `ask COMMAND` runs a command in it and prints the status.
start_shell() {
    mkfifo ~/in ~/out
    ${AF/ run / run $LAYERS } sh < ~/in > ~/out 2> /dev/null & shell=$!
    exec 3> ~/in 4< ~/out
    echo 'text=confidential; text=$text-$text' >&3
}
ask() { echo "$1; echo \$?" >&3; read -r answer <&4; echo "$answer"; }
end_shell() { exec 3>&-; wait $shell; }
list_plaintext() { for as in "" "$AS_NODE"; do $as grep -rlsD skip 'confidential-[c]onfidential' ../.. "$NODE_CACHE" || true; done | sort -u; }

# Runs a scenario where it can mount file systems, with an agent of its own. Its embedded node has the same user.
with_mounts() {
    AS_NODE=env BASH_ENV=$HELPERS unshare -rm bash -euc "$(declare -f; declare -p afield); trap '$afield agent stop > /dev/null' EXIT; $1"
}

renames_and_links() {
    prepare; job sh -c 'echo old > vault/file'; cp -al vault backup; old=$PWD
    start_shell
    ask 'cat backup/* > /dev/null; echo $text > vault/file'
    mv ../project ../renamed
    ask 'echo $text > vault/second'
    mv vault other
    ask '(cd -P other && echo $text > third)'
    mkdir -p "$old/vault"
    ask "echo \$text > $old/vault/fourth"
    end_shell; list_plaintext

    mv other vault; job sh -c 'cat vault/* | wc -l'
}

second_mounts() {
    prepare; job mkdir vault/sub; mkdir ../parent ../top ../sub
    mount --bind . ../parent; mount --bind vault ../top; mount --bind vault/*/ ../sub
    start_shell
    for file in parent/vault/first top/second sub/third; do ask "echo \$text > ../$file"; done
    end_shell; list_plaintext
    job ls vault
}

full_disk() {
    mkdir small; mount -t tmpfs -o size=128k none small; cd small; prepare
    job sh -c 'truncate -s 256K vault/image; echo end >> vault/image'
    job dd if=/dev/urandom of=vault/image bs=4k count=64 conv=notrunc status=none || true
    job sh -c 'cat vault/image | tail -c 4'
}

memory() {
    prepare; ulimit -Sc hard; start_shell
    ask 'yes $text | head -c 300000 > vault/file; cat vault/file > /dev/null'
    { $afield freeze --to-disk $shell 2>&1 || true; } | grep -o 'it uses --encrypt'
    $afield thaw $shell > /dev/null
    ask '(ulimit -Sc unlimited; exec sh -c "kill -ABRT \$\$" $text)'
    end_shell; list_plaintext; ls
}

stray_files() {
    prepare
    { job date 2>&1 > vault/log || true; } | cut -d ';' -f 1
    { LAYERS+=' --audit vault/audit' job true 2>&1 || true; } | cut -d ';' -f 1
    job ls vault
    grep -o 'do not see them.*' "$AFIELD_RUNTIME_DIR/agent.log"
}

concurrent_jobs() {
    prepare; mkfifo ready go; exec 3<> ready 4<> go
    writer='exec >> vault/log; echo > ready; head -c 1 go > /dev/null
        mkdir -p vault/{1..10}/$0
        for i in {1..200}; do echo $0 $i; read line < vault/log; done'
    job bash -ec "$writer" a &
    LAYERS+=' --private-tmp' job bash -ec "$writer" b &
    AFIELD_RUNTIME_DIR=~/run job bash -ec "$writer" c &
    head -c 3 <&3 > /dev/null; printf abc >&4; wait

    AFIELD_RUNTIME_DIR=~/run $afield agent stop > /dev/null
    job sh -c 'sort -u vault/log | wc -l; ls -d vault/*/? | wc -l'
}

stored_sample() {
    printf "$sample" | tar xz; echo secret > ~/password
    LAYERS="--encrypt vault --password-file $HOME/password" job sh -ec 'cd vault
        seq 1200 | cmp - link; { head -c 20000 /dev/zero; echo end; } | cmp - sparse; cat empty 0*; ls directory'
}
