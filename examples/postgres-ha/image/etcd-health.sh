# shellcheck shell=sh
# A member is healthy if it is part of a majority. A founder must pass without one at first, because the others start
# after it.
if curl -fsS --max-time 2 http://127.0.0.1:2379/health; then
    rm -f /data/founding
else
    find /data -maxdepth 1 -name founding -mmin -10 | grep -q .
fi
