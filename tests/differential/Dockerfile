FROM scratch
COPY busybox serve /bin/
RUN ["/bin/busybox", "sh", "-c", "/bin/busybox --install -s /bin && mkdir -m 1777 /tmp /www"]
STOPSIGNAL SIGKILL
CMD ["serve", "80"]
