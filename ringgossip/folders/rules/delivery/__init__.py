"""The decisions behind `deliver:`: which version each path of a folder holds."""
