# shellcheck shell=sh
# Saves its data at SIGTERM. Once `volume/up` exists, it needs nothing from home.
cd volume && mkfifo never && exec 3<> never || exit
trap 'echo saved > data; exit' TERM
echo > up
read -r _ <&3
