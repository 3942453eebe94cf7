# Without an answer to its question, kubectl deletes nothing and succeeds.
cat >bin/kubectl <<'END'
#!/bin/sh
case "$*" in
get*) echo "{\"status\": {\"phase\": \"$(cat phase)\"}}" ;;
delete*--interactive=false*) rm phase ;;
create*) cat >manifest; set -C; echo Running >phase ;;
exec*) echo connected ;;
esac
END
chmod +x bin/kubectl
echo Succeeded >phase
says '^connected$' afield node pod
