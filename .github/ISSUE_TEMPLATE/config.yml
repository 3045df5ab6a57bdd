# GitHub adds the link for security reports automatically, based on SECURITY.md.
blank_issues_enabled: false
