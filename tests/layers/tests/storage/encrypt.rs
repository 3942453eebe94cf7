//! Tests of `--encrypt`.

use super::{EMBEDDED_USER, TCP_ROOT, transcript};

#[test]
fn gocryptfs_and_afield_read_each_other() {
    let script = r#"
        mkdir -p vault mounted sample/confidential; echo secret > ~/password; cd sample
        for size in 0 1 4095 4096 4097 300000; do yes confidential | head -c $size > confidential/$size; done
        for length in 175 176 255; do name=$(printf %${length}s | tr ' ' n); mkdir $name; echo data > $name/$name; done
        ln -s confidential/1 symbolic; ln confidential/1 hard; mkfifo fifo; echo data > $'\xff\n'
        truncate -s 3M sparse; echo data >> sparse; truncate -s 4M sparse; setfattr -n user.key -v confidential hard
        cd ..
        summary='cd $0; find . ! -type d -printf "%p %M %n %s %l\n" -type f -exec cksum {} + | sort; getfattr -d hard | grep .'
        expected=$(sh -c "$summary" sample); LAYERS="--encrypt vault --password-file $HOME/password"
        tar cS --xattrs sample | job tar x --xattrs -C vault
        unshare -rm sh -ec 'gocryptfs -q -nosyslog -passfile ~/password vault mounted > /dev/null 2>&1; trap "umount mounted" EXIT
            cp -a sample mounted/theirs; sh -c "$0" mounted/sample' "$summary" | diff -a - <(echo "$expected")
        job sh -c "$summary" vault/theirs | diff -a - <(echo "$expected")
        (($(du -sk vault | cut -f 1) < 2000))
        job test ! -e ~/password; $afield agent stop > /dev/null 2>&1; rm -r sample
        # The node may still be renaming new files in its cache.
        grep -rlsD skip confidential .. "$NODE_CACHE" || find .. -ignore_readdir_race -name '*confidential*' -o -lname '*confidential*'
        job rm -r vault/{sample,theirs}; ls vault"#;
    let expected = "
        afield: created ./vault/gocryptfs.conf; the files cannot be decrypted without it and the password
        gocryptfs.conf
        gocryptfs.diriv";
    transcript(TCP_ROOT, &["gocryptfs", "setfattr"], script, expected);
}

#[test]
fn passwords_and_mistakes() {
    let script = r#"
        initialize vault; mkdir plain; touch plain/file
        run() { setsid -w $afield run --encrypt "$@" || echo $?; }
        run vault --password-command 'cat ~/password' sh -c 'echo data > vault/file; mv vault other 2> /dev/null'
        printf 'secret\ninput\n' > lines; cat lines | run vault --password-file <(cat lines) tail -n 1
        (cd vault; expect -c "spawn -noecho $afield run --encrypt . cat file; expect {: }; send secret\r; expect eof")
        run vault --password-command 'echo other' true
        run vault --password-command false true
        run vault true
        run plain true
        truncate -s -1 $(find vault -type f ! -name 'gocryptfs.*'); run vault --password-file lines cat vault/file"#;
    let expected = "
        1
        input
        Password for ./vault:
        data
        afield: --encrypt ./vault: wrong password
        125
        afield: the password command failed (exit status: 1)
        125
        afield: --encrypt ./vault: no terminal to ask for the password; use --password-file FILE or --password-command CMD
        125
        afield: --encrypt ./plain: the directory has files but no gocryptfs.conf; start with an empty directory, \
          and let a job copy the files into it
        125
        cat: vault/file: Input/output error
        1";
    transcript(EMBEDDED_USER, &["gocryptfs", "expect"], script, expected);
}
