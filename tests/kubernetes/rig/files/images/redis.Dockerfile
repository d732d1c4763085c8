# A stand-in for Docker Hub's Redis image. Like that image, it accepts both options and a whole command as arguments.
FROM debian
ENTRYPOINT ["sh", "-c", "case $1 in -*) set -- redis-server \"$@\";; esac; exec \"$@\"", "entrypoint"]
CMD ["redis-server"]
