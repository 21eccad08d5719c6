AWSTemplateFormatVersion: "2010-09-09"
Description: >-
  A Holdfast Lightning node: two signers with a KMS key, Auto Scaling groups of replicas and of fronts, two Network Load
  Balancers, and RDS Multi-AZ for the node and for the guard. Run upload.sh first. See docs/how-to/aws.md.

Metadata:
  # cfn-lint takes a major version of Postgres for its oldest release. RDS takes it for a recent one.
  cfn-lint: {config: {ignore_checks: [W3691]}}

Parameters:
  Network:
    Type: String
    Default: bitcoin
    AllowedValues: [bitcoin, testnet4, signet, regtest]
    Description: You cannot change it later.
  NodeId:
    Type: String
    Default: ""
    AllowedPattern: "^(|0[23][0-9a-f]{64})$"
    ConstraintDescription: must be empty, or the 66 hex digits that holdfast info prints
    Description: >-
      Empty when you create the stack. Then update the stack with the node's id: the signers lose the rights to create
      keys and databases, and the KMS key works only for that node.
  Bucket:
    Type: String
    AllowedPattern: "^[a-z0-9][a-z0-9.-]{2,62}$"
    Description: The S3 bucket that you gave to upload.sh.
  Checksum:
    Type: String
    AllowedPattern: "^[0-9a-f]{64}$"
    ConstraintDescription: must be the 64 hex digits that upload.sh prints
    Description: The SHA-256 of the archive with the Debian packages. Instances run no other archive.
  Generation:
    Type: Number
    Default: 1
    Description: Raise it to replace all instances, one after another.
  Image:
    Type: AWS::EC2::Image::Id
    Description: Debian 13, for the architecture of the packages.
  KeyName:
    Type: AWS::EC2::KeyPair::KeyName
    Description: The SSH key of the user admin. Anyone who can log in to a signer can take the seed.
  Vpc:
    Type: AWS::EC2::VPC::Id
    Description: It needs DNS resolution and DNS hostnames.
  PrivateSubnets:
    Type: List<AWS::EC2::Subnet::Id>
    Description: For instances and databases. Two or more, each in another zone, with a route to a NAT gateway.
  PublicSubnets:
    Type: List<AWS::EC2::Subnet::Id>
    Description: For the load balancer of peers. One in each zone of PrivateSubnets.
  OperatorSecurityGroup:
    Type: AWS::EC2::SecurityGroup::Id
    Description: Its members reach SSH, the APIs and the metrics.
  BitcoindHost:
    Type: String
    AllowedPattern: "^[A-Za-z0-9.-]+$"
    ConstraintDescription: must be an IPv4 address or a host name, without port
    Description: A name with several addresses stands for several bitcoinds.
  BitcoindPort:
    Type: Number
    Default: 8332
    MinValue: 1
    MaxValue: 65535
  BitcoindUser:
    Type: String
    Default: holdfast
    AllowedPattern: "^[A-Za-z0-9_.-]+$"
  BitcoindSecurityGroup:
    Type: AWS::EC2::SecurityGroup::Id
    Description: The stack adds a rule to it that admits the replicas.
  WatchtowerHost:
    Type: String
    Default: ""
    AllowedPattern: "^(|[A-Za-z0-9.-]+)$"
    ConstraintDescription: must be an IPv4 address or a host name, without port
    Description: >-
      The signers' own bitcoind, which no replica may control. A new node needs it. If empty, the node has no
      watchtower, and a loss bound does not hold.
  WatchtowerPort:
    Type: Number
    Default: 8332
    MinValue: 1
    MaxValue: 65535
  WatchtowerSecurityGroup:
    # The type for security groups allows no empty value.
    Type: String
    Default: ""
    AllowedPattern: "^(|sg-[0-9a-f]+)$"
    ConstraintDescription: must be the id of a security group
    Description: The group of the signers' bitcoind. The stack adds a rule to it that admits the signers.
  Announce:
    Type: String
    Default: ""
    AllowedPattern: "^(|[A-Za-z0-9.-]+)$"
    ConstraintDescription: must be an IPv4 address or a host name, without port
    Description: The address or name that the node announces. If empty, the addresses of the load balancer of peers.
  SignerType: {Type: String, Default: m7i.large}
  ReplicaType: {Type: String, Default: m7i.large}
  FrontType: {Type: String, Default: c7i.large}
  DatabaseClass: {Type: String, Default: db.m7g.large}
  Replicas: {Type: Number, Default: 3, MinValue: 2, MaxValue: 9}
  # At most 32 fronts may share a certificate, and an update starts one more.
  MaxFronts: {Type: Number, Default: 20, MinValue: 3, MaxValue: 30}

# CloudFormation checks these before it creates or changes anything.
Rules:
  NewNodeHasWatchtower:
    RuleCondition: !Equals [!Ref NodeId, ""]
    Assertions:
      - Assert: !Not [!Equals [!Ref WatchtowerHost, ""]]
        AssertDescription: >-
          a new node needs a watchtower: set WatchtowerHost and WatchtowerSecurityGroup, or NodeId if the node exists
  WatchtowerHasOwnBitcoind:
    RuleCondition: !Not [!Equals [!Ref WatchtowerHost, ""]]
    Assertions:
      - Assert: !Not [!Equals [!Ref WatchtowerSecurityGroup, ""]]
        AssertDescription: "the signers could not reach WatchtowerHost: set WatchtowerSecurityGroup"
      - Assert: !Not [!Equals [!Ref WatchtowerHost, !Ref BitcoindHost]]
        AssertDescription: "a hijacked replica could blind the watchtower: WatchtowerHost must differ from BitcoindHost"
      - Assert: !Not [!Equals [!Ref WatchtowerSecurityGroup, !Ref BitcoindSecurityGroup]]
        AssertDescription: "BitcoindSecurityGroup admits the replicas: choose another WatchtowerSecurityGroup"

Conditions:
  NewNode: !Equals [!Ref NodeId, ""]
  HasWatchtower: !Not [!Equals [!Ref WatchtowerHost, ""]]

Resources:
  # ---- The seed. If you lose the key or the bucket, only a backup in shares restores it.
  SealingKey:
    Type: AWS::KMS::Key
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Description: Seals the seed of a Holdfast node. If you delete it, you lose the node and its funds.
      EnableKeyRotation: true
      PendingWindowInDays: 30
      KeyPolicy:
        Version: "2012-10-17"
        Statement:
          # As in kms.yaml, the account's administrators manage the key but cannot use it.
          - Sid: Administer
            Effect: Allow
            Principal: {AWS: !Sub "arn:${AWS::Partition}:iam::${AWS::AccountId}:root"}
            Action:
              - "kms:CancelKeyDeletion"
              - "kms:CreateAlias"
              - "kms:DeleteAlias"
              - "kms:DescribeKey"
              - "kms:DisableKey"
              - "kms:DisableKeyRotation"
              - "kms:EnableKey"
              - "kms:EnableKeyRotation"
              - "kms:GetKeyPolicy"
              - "kms:GetKeyRotationStatus"
              - "kms:ListAliases"
              - "kms:ListGrants"
              - "kms:ListKeyPolicies"
              - "kms:ListResourceTags"
              - "kms:PutKeyPolicy"
              - "kms:RevokeGrant"
              - "kms:ScheduleKeyDeletion"
              - "kms:TagResource"
              - "kms:UntagResource"
              - "kms:UpdateAlias"
              - "kms:UpdateKeyDescription"
            Resource: "*"
          - Sid: Signers
            Effect: Allow
            Principal: {AWS: !GetAtt SignerRole.Arn}
            Action: !If [NewNode, ["kms:GenerateDataKey", "kms:Decrypt"], "kms:Decrypt"]
            Resource: "*"
            Condition:
              StringEquals:
                "kms:EncryptionContext:network": !Ref Network
                "kms:EncryptionContext:version": "1"
                "kms:EncryptionContext:node-id": !If [NewNode, !Ref "AWS::NoValue", !Ref NodeId]
              "Null":
                "kms:EncryptionContext:node-id": "false"
  SeedBucket:
    Type: AWS::S3::Bucket
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      VersioningConfiguration: {Status: Enabled}
      PublicAccessBlockConfiguration:
        {BlockPublicAcls: true, BlockPublicPolicy: true, IgnorePublicAcls: true, RestrictPublicBuckets: true}
  SeedBucketPolicy:
    Type: AWS::S3::BucketPolicy
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Bucket: !Ref SeedBucket
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Sid: NobodyDeletes
            Effect: Deny
            Principal: "*"
            Action: ["s3:DeleteObject", "s3:DeleteObjectVersion"]
            Resource: !Sub "${SeedBucket.Arn}/*"
          - Sid: NobodyOverwrites
            Effect: Deny
            Principal: "*"
            Action: "s3:PutObject"
            Resource: !Sub "${SeedBucket.Arn}/*"
            Condition: {"Null": {"s3:if-none-match": "true"}}

  # ---- Databases. Their subnets, firewalls and passwords remain with them.
  NodeAdminPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Description: Password of postgres in the database of a Holdfast node
      GenerateSecretString: {PasswordLength: 40, ExcludePunctuation: true}
  NodePassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Description: Password of holdfast, the role of the replicas
      GenerateSecretString: {PasswordLength: 40, ExcludePunctuation: true}
  GuardAdminPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Description: Password of postgres in the guard of a Holdfast node
      GenerateSecretString: {PasswordLength: 40, ExcludePunctuation: true}
  GuardPassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Description: Password of holdfast_signer, the role of the signers
      GenerateSecretString: {PasswordLength: 40, ExcludePunctuation: true}
  DatabaseSubnets:
    Type: AWS::RDS::DBSubnetGroup
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties: {DBSubnetGroupDescription: Holdfast, SubnetIds: !Ref PrivateSubnets}
  NodeDatabase:
    Type: AWS::RDS::DBInstance
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Engine: postgres
      EngineVersion: "17"
      DBInstanceClass: !Ref DatabaseClass
      MultiAZ: true
      Port: "5432"
      StorageType: gp3
      AllocatedStorage: "20"
      MaxAllocatedStorage: 1000
      StorageEncrypted: true
      BackupRetentionPeriod: 7
      DeletionProtection: true
      PubliclyAccessible: false
      DBSubnetGroupName: !Ref DatabaseSubnets
      VPCSecurityGroups: [!Ref NodeDatabaseFirewall]
      MasterUsername: postgres
      MasterUserPassword: !Sub "{{resolve:secretsmanager:${NodeAdminPassword}}}"
  GuardDatabase:
    Type: AWS::RDS::DBInstance
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Engine: postgres
      EngineVersion: "17"
      DBInstanceClass: !Ref DatabaseClass
      MultiAZ: true
      Port: "5432"
      StorageType: gp3
      AllocatedStorage: "20"
      MaxAllocatedStorage: 1000
      StorageEncrypted: true
      BackupRetentionPeriod: 7
      DeletionProtection: true
      PubliclyAccessible: false
      DBSubnetGroupName: !Ref DatabaseSubnets
      VPCSecurityGroups: [!Ref GuardDatabaseFirewall]
      MasterUsername: postgres
      MasterUserPassword: !Sub "{{resolve:secretsmanager:${GuardAdminPassword}}}"

  # ---- Roles. upload.sh creates the secrets whose names begin with the stack's.
  # Only the signers' role opens the seed, so it remains with the key.
  SignerRole:
    Type: AWS::IAM::Role
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Description: Holdfast signers
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}]
  SignerProfile:
    Type: AWS::IAM::InstanceProfile
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties: {Roles: [!Ref SignerRole]}
  ReplicaRole:
    Type: AWS::IAM::Role
    Properties:
      Description: Holdfast replicas
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}]
  ReplicaProfile:
    Type: AWS::IAM::InstanceProfile
    Properties: {Roles: [!Ref ReplicaRole]}
  FrontRole:
    Type: AWS::IAM::Role
    Properties:
      Description: Holdfast fronts
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}]
  FrontProfile:
    Type: AWS::IAM::InstanceProfile
    Properties: {Roles: [!Ref FrontRole]}
  BootPolicy:
    Type: AWS::IAM::Policy
    Properties:
      PolicyName: BootPolicy
      Roles: [!Ref SignerRole, !Ref ReplicaRole, !Ref FrontRole]
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: "s3:GetObject"
            Resource: !Sub "arn:${AWS::Partition}:s3:::${Bucket}/holdfast/*.tar"
          - Effect: Allow
            Action: "cloudformation:SignalResource"
            Resource: !Ref "AWS::StackId"
          - Effect: Allow
            Action: "elasticloadbalancing:DescribeTargetHealth"
            Resource: "*"
  SignerPolicy:
    Type: AWS::IAM::Policy
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      PolicyName: SignerPolicy
      Roles: [!Ref SignerRole]
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: "kms:Decrypt"
            Resource: !GetAtt SealingKey.Arn
          - Effect: Allow
            Action: "s3:ListBucketVersions"
            Resource: !GetAtt SeedBucket.Arn
          - Effect: Allow
            Action: "s3:GetObject"
            Resource: !Sub "${SeedBucket.Arn}/seed.sealed"
          - Effect: Allow
            Action: "secretsmanager:GetSecretValue"
            Resource:
              - !Ref GuardPassword
              - !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:${AWS::StackName}/signer-?-??????"
              - !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:${AWS::StackName}/watchtower-??????"
          # For the first start of the first signer.
          - !If
            - NewNode
            - Effect: Allow
              Action: ["kms:GenerateDataKey", "s3:PutObject", "secretsmanager:GetSecretValue"]
              Resource:
                - !GetAtt SealingKey.Arn
                - !Sub "${SeedBucket.Arn}/seed.sealed"
                - !Ref GuardAdminPassword
                - !Ref NodeAdminPassword
                - !Ref NodePassword
            - !Ref "AWS::NoValue"
  ReplicaPolicy:
    Type: AWS::IAM::Policy
    Properties:
      PolicyName: ReplicaPolicy
      Roles: [!Ref ReplicaRole]
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: "secretsmanager:GetSecretValue"
            Resource:
              - !Ref NodePassword
              - !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:${AWS::StackName}/replica-??????"
              - !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:${AWS::StackName}/bitcoind-??????"
  FrontPolicy:
    Type: AWS::IAM::Policy
    Properties:
      PolicyName: FrontPolicy
      Roles: [!Ref FrontRole]
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: "secretsmanager:GetSecretValue"
            Resource:
              - !Sub "arn:${AWS::Partition}:secretsmanager:${AWS::Region}:${AWS::AccountId}:secret:${AWS::StackName}/front-??????"

  # ---- Firewalls. Ports 443 and 80 lead to AWS and to Debian's mirrors.
  PeerBalancerFirewall:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Holdfast load balancer of peers
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 9735, ToPort: 9735}
  FrontFirewall:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Holdfast fronts
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - {SourceSecurityGroupId: !Ref PeerBalancerFirewall, IpProtocol: tcp, FromPort: 9735, ToPort: 9735}
        - {SourceSecurityGroupId: !Ref PeerBalancerFirewall, IpProtocol: tcp, FromPort: 9739, ToPort: 9739}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 22, ToPort: 22}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 9739, ToPort: 9739}
      SecurityGroupEgress:
        # Peers may listen on any port.
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 1, ToPort: 65535}
  ReplicaBalancerFirewall:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Holdfast load balancer of replicas
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - {SourceSecurityGroupId: !Ref FrontFirewall, IpProtocol: tcp, FromPort: 9738, ToPort: 9738}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 9736, ToPort: 9736}
  ReplicaFirewall:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Holdfast replicas
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - {SourceSecurityGroupId: !Ref ReplicaBalancerFirewall, IpProtocol: tcp, FromPort: 9736, ToPort: 9736}
        - {SourceSecurityGroupId: !Ref ReplicaBalancerFirewall, IpProtocol: tcp, FromPort: 9737, ToPort: 9737}
        - {SourceSecurityGroupId: !Ref ReplicaBalancerFirewall, IpProtocol: tcp, FromPort: 9738, ToPort: 9738}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 22, ToPort: 22}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 9736, ToPort: 9736}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 9737, ToPort: 9737}
      SecurityGroupEgress:
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 80, ToPort: 80}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 443, ToPort: 443}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 5432, ToPort: 5432}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 9736, ToPort: 9736}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 9911, ToPort: 9911}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: !Ref BitcoindPort, ToPort: !Ref BitcoindPort}
  SignerFirewall:
    Type: AWS::EC2::SecurityGroup
    # cfn-lint does not know that the Rules forbid an empty WatchtowerSecurityGroup here.
    Metadata: {cfn-lint: {config: {ignore_checks: [W1030]}}}
    Properties:
      GroupDescription: Holdfast signers
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - {SourceSecurityGroupId: !Ref ReplicaFirewall, IpProtocol: tcp, FromPort: 9911, ToPort: 9911}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 22, ToPort: 22}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 9911, ToPort: 9911}
        - {SourceSecurityGroupId: !Ref OperatorSecurityGroup, IpProtocol: tcp, FromPort: 9912, ToPort: 9912}
      SecurityGroupEgress:
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 80, ToPort: 80}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 443, ToPort: 443}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 5432, ToPort: 5432}
        - {CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 9912, ToPort: 9912}
        - !If
          - HasWatchtower
          - {DestinationSecurityGroupId: !Ref WatchtowerSecurityGroup,
             IpProtocol: tcp, FromPort: !Ref WatchtowerPort, ToPort: !Ref WatchtowerPort}
          - !Ref "AWS::NoValue"
  # These two outlive the stack, so their rules are resources of their own: a rule would keep its source from deletion.
  # An egress rule that leads nowhere replaces the default one.
  NodeDatabaseFirewall:
    Type: AWS::EC2::SecurityGroup
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      GroupDescription: Holdfast database of the node
      VpcId: !Ref Vpc
      SecurityGroupEgress:
        - {CidrIp: 127.0.0.1/32, IpProtocol: tcp, FromPort: 1, ToPort: 1}
  GuardDatabaseFirewall:
    Type: AWS::EC2::SecurityGroup
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      GroupDescription: Holdfast database of the guard
      VpcId: !Ref Vpc
      SecurityGroupEgress:
        - {CidrIp: 127.0.0.1/32, IpProtocol: tcp, FromPort: 1, ToPort: 1}
  SignersToGuard:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref GuardDatabaseFirewall, SourceSecurityGroupId: !Ref SignerFirewall,
                 IpProtocol: tcp, FromPort: 5432, ToPort: 5432}
  # A new signer reads the versions of the running ones.
  SignersToSigners:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref SignerFirewall, SourceSecurityGroupId: !Ref SignerFirewall,
                 IpProtocol: tcp, FromPort: 9912, ToPort: 9912}
  ReplicasToNodeDatabase:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref NodeDatabaseFirewall, SourceSecurityGroupId: !Ref ReplicaFirewall,
                 IpProtocol: tcp, FromPort: 5432, ToPort: 5432}
  SetupToNodeDatabase:
    Type: AWS::EC2::SecurityGroupIngress
    Condition: NewNode
    Properties: {GroupId: !Ref NodeDatabaseFirewall, SourceSecurityGroupId: !Ref SignerFirewall,
                 IpProtocol: tcp, FromPort: 5432, ToPort: 5432}
  ReplicasToReplicas:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref ReplicaFirewall, SourceSecurityGroupId: !Ref ReplicaFirewall,
                 IpProtocol: tcp, FromPort: 9736, ToPort: 9736}
  ReplicasToBitcoind:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: {GroupId: !Ref BitcoindSecurityGroup, SourceSecurityGroupId: !Ref ReplicaFirewall,
                 IpProtocol: tcp, FromPort: !Ref BitcoindPort, ToPort: !Ref BitcoindPort}
  SignersToWatchtower:
    Type: AWS::EC2::SecurityGroupIngress
    Condition: HasWatchtower
    # cfn-lint does not know that the Rules forbid an empty WatchtowerSecurityGroup here.
    Metadata: {cfn-lint: {config: {ignore_checks: [W1030]}}}
    Properties: {GroupId: !Ref WatchtowerSecurityGroup, SourceSecurityGroupId: !Ref SignerFirewall,
                 IpProtocol: tcp, FromPort: !Ref WatchtowerPort, ToPort: !Ref WatchtowerPort}

  # ---- Signers. CloudFormation starts a replacement, waits for its signal, moves the name, and ends the old one last.
  Zone:
    Type: AWS::Route53::HostedZone
    Properties:
      Name: !Sub "${AWS::StackName}.holdfast.internal"
      VPCs: [{VPCId: !Ref Vpc, VPCRegion: !Ref "AWS::Region"}]
  Signer1Template:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        InstanceType: !Ref SignerType
        KeyName: !Ref KeyName
        IamInstanceProfile: {Name: !Ref SignerProfile}
        SecurityGroupIds: [!Ref SignerFirewall]
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings: [{DeviceName: /dev/xvda, Ebs: {VolumeType: gp3, VolumeSize: 16, Encrypted: true}}]
        UserData:
          Fn::Base64: !Sub
            - |
              #!/bin/bash
              # Generation ${Generation}
              set -eu
              export AWS_REGION=${AWS::Region} STACK=${AWS::StackName}
              export NETWORK=${Network} SEALING_KEY=${SealingKey.Arn} SEED_BUCKET=${SeedBucket}
              export GUARD_HOST=${GuardHost} GUARD_SECRET=${GuardPassword}
              export WATCHTOWER_HOST=${WatchtowerHost} WATCHTOWER_PORT=${WatchtowerPort}
              export NODE_HOST=${NodeHost} NODE_SECRET=${NodePassword}
              export GUARD_ADMIN_SECRET=${GuardAdminPassword} NODE_ADMIN_SECRET=${NodeAdminPassword}
              cd "$(mktemp -d)"
              aws s3 cp --no-progress s3://${Bucket}/holdfast/${Checksum}.tar files.tar
              echo '${Checksum}  files.tar' | sha256sum --check
              tar -xf files.tar
              exec ./signer.sh 1
            - GuardHost: {"Fn::GetAtt": [GuardDatabase, Endpoint.Address]}
              NodeHost: {"Fn::GetAtt": [NodeDatabase, Endpoint.Address]}
  Signer1:
    Type: AWS::EC2::Instance
    DependsOn: [BootPolicy, SignerPolicy, SeedBucketPolicy, SignersToGuard, SignersToSigners]
    CreationPolicy: {ResourceSignal: {Timeout: PT20M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Signer1Template, Version: !GetAtt Signer1Template.LatestVersionNumber}
      ImageId: !Ref Image
      SubnetId: !Select [0, !Ref PrivateSubnets]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-signer-1"}]
  Signer1Name:
    Type: AWS::Route53::RecordSet
    Properties:
      HostedZoneId: !Ref Zone
      Name: !Sub "signer-1.${AWS::StackName}.holdfast.internal"
      Type: A
      TTL: "10"
      ResourceRecords: [!GetAtt Signer1.PrivateIp]
  Signer2Template:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        InstanceType: !Ref SignerType
        KeyName: !Ref KeyName
        IamInstanceProfile: {Name: !Ref SignerProfile}
        SecurityGroupIds: [!Ref SignerFirewall]
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings: [{DeviceName: /dev/xvda, Ebs: {VolumeType: gp3, VolumeSize: 16, Encrypted: true}}]
        UserData:
          Fn::Base64: !Sub
            - |
              #!/bin/bash
              # Generation ${Generation}
              set -eu
              export AWS_REGION=${AWS::Region} STACK=${AWS::StackName}
              export NETWORK=${Network} SEALING_KEY=${SealingKey.Arn} SEED_BUCKET=${SeedBucket}
              export GUARD_HOST=${GuardHost} GUARD_SECRET=${GuardPassword}
              export WATCHTOWER_HOST=${WatchtowerHost} WATCHTOWER_PORT=${WatchtowerPort}
              cd "$(mktemp -d)"
              aws s3 cp --no-progress s3://${Bucket}/holdfast/${Checksum}.tar files.tar
              echo '${Checksum}  files.tar' | sha256sum --check
              tar -xf files.tar
              exec ./signer.sh 2
            - GuardHost: {"Fn::GetAtt": [GuardDatabase, Endpoint.Address]}
  Signer2:
    Type: AWS::EC2::Instance
    DependsOn: Signer1Name
    CreationPolicy: {ResourceSignal: {Timeout: PT20M}}
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref Signer2Template, Version: !GetAtt Signer2Template.LatestVersionNumber}
      ImageId: !Ref Image
      SubnetId: !Select [1, !Ref PrivateSubnets]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-signer-2"}]
  Signer2Name:
    Type: AWS::Route53::RecordSet
    Properties:
      HostedZoneId: !Ref Zone
      Name: !Sub "signer-2.${AWS::StackName}.holdfast.internal"
      Type: A
      TTL: "10"
      ResourceRecords: [!GetAtt Signer2.PrivateIp]

  # ---- Replicas. The balancer checks /livez: with /leader, it would find a new leader ten seconds later than its clients.
  ReplicaBalancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    Properties:
      Type: network
      Scheme: internal
      Subnets: !Ref PrivateSubnets
      SecurityGroups: [!Ref ReplicaBalancerFirewall]
      LoadBalancerAttributes: [{Key: load_balancing.cross_zone.enabled, Value: "true"}]
  # `holdfast init` gives this name to operators, gateways and the monitor before the balancer exists.
  ReplicasName:
    Type: AWS::Route53::RecordSet
    Properties:
      HostedZoneId: !Ref Zone
      Name: !Sub "replicas.${AWS::StackName}.holdfast.internal"
      Type: CNAME
      TTL: "60"
      ResourceRecords: [!GetAtt ReplicaBalancer.DNSName]
  ApiTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref Vpc
      Protocol: TCP
      Port: 9736
      HealthCheckProtocol: HTTP
      HealthCheckPort: "9737"
      HealthCheckPath: /livez
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: preserve_client_ip.enabled, Value: "false"}
        - {Key: deregistration_delay.timeout_seconds, Value: "5"}
  ApiListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref ReplicaBalancer
      Protocol: TCP
      Port: 9736
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref ApiTargets}]
  HubTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref Vpc
      Protocol: TCP
      Port: 9738
      HealthCheckProtocol: HTTP
      HealthCheckPort: "9737"
      HealthCheckPath: /livez
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: preserve_client_ip.enabled, Value: "false"}
        - {Key: deregistration_delay.timeout_seconds, Value: "5"}
  HubListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref ReplicaBalancer
      Protocol: TCP
      Port: 9738
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref HubTargets}]
  # An instance whose service never starts powers off, so that its group replaces it. boot/common.sh stops that timer.
  ReplicaTemplate:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        InstanceType: !Ref ReplicaType
        KeyName: !Ref KeyName
        IamInstanceProfile: {Name: !Ref ReplicaProfile}
        SecurityGroupIds: [!Ref ReplicaFirewall]
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings: [{DeviceName: /dev/xvda, Ebs: {VolumeType: gp3, VolumeSize: 16, Encrypted: true}}]
        UserData:
          Fn::Base64: !Sub
            - |
              #!/bin/bash
              # Generation ${Generation}
              set -eu
              systemd-run --unit=holdfast-unfinished --on-active=20min systemctl poweroff
              export AWS_REGION=${AWS::Region} STACK=${AWS::StackName}
              export NETWORK=${Network} ANNOUNCE=${Announce} PEER_BALANCER=${PeerBalancer.DNSName}
              export NODE_HOST=${NodeHost} NODE_SECRET=${NodePassword}
              export BITCOIND=${BitcoindHost}:${BitcoindPort} BITCOIND_USER=${BitcoindUser}
              export TARGET_GROUPS="${ApiTargets} ${HubTargets}"
              cd "$(mktemp -d)"
              aws s3 cp --no-progress s3://${Bucket}/holdfast/${Checksum}.tar files.tar
              echo '${Checksum}  files.tar' | sha256sum --check
              tar -xf files.tar
              exec ./replica.sh
            - NodeHost: {"Fn::GetAtt": [NodeDatabase, Endpoint.Address]}
  ReplicaGroup:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [Signer2Name, ReplicaPolicy, ReplicasToNodeDatabase, ReplicasToBitcoind, ApiListener, HubListener]
    CreationPolicy: {ResourceSignal: {Count: !Ref Replicas, Timeout: PT20M}}
    UpdatePolicy:
      AutoScalingRollingUpdate:
        MaxBatchSize: 1
        MinInstancesInService: !Ref Replicas
        WaitOnResourceSignals: true
        PauseTime: PT20M
        SuspendProcesses: [HealthCheck, ReplaceUnhealthy, AZRebalance, AlarmNotification, ScheduledActions]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref ReplicaTemplate, Version: !GetAtt ReplicaTemplate.LatestVersionNumber}
      MinSize: !Ref Replicas
      MaxSize: "10"
      DesiredCapacity: !Ref Replicas
      HealthCheckType: EC2
      VPCZoneIdentifier: !Ref PrivateSubnets
      TargetGroupARNs: [!Ref ApiTargets, !Ref HubTargets]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-replica", PropagateAtLaunch: true}]

  # ---- Fronts. They see the peers' own addresses, and so need no PROXY protocol.
  PeerBalancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    Properties:
      Type: network
      Scheme: internet-facing
      Subnets: !Ref PublicSubnets
      SecurityGroups: [!Ref PeerBalancerFirewall]
      LoadBalancerAttributes: [{Key: load_balancing.cross_zone.enabled, Value: "true"}]
  PeerTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref Vpc
      Protocol: TCP
      Port: 9735
      HealthCheckProtocol: HTTP
      HealthCheckPort: "9739"
      HealthCheckPath: /readyz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: preserve_client_ip.enabled, Value: "true"}
        - {Key: deregistration_delay.timeout_seconds, Value: "5"}
  PeerListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref PeerBalancer
      Protocol: TCP
      Port: 9735
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref PeerTargets}]
  FrontTemplate:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        InstanceType: !Ref FrontType
        KeyName: !Ref KeyName
        IamInstanceProfile: {Name: !Ref FrontProfile}
        SecurityGroupIds: [!Ref FrontFirewall]
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings: [{DeviceName: /dev/xvda, Ebs: {VolumeType: gp3, VolumeSize: 16, Encrypted: true}}]
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            # Generation ${Generation}
            set -eu
            systemd-run --unit=holdfast-unfinished --on-active=20min systemctl poweroff
            export AWS_REGION=${AWS::Region} STACK=${AWS::StackName}
            export REPLICA_BALANCER=${ReplicaBalancer.DNSName} TARGET_GROUPS=${PeerTargets}
            cd "$(mktemp -d)"
            aws s3 cp --no-progress s3://${Bucket}/holdfast/${Checksum}.tar files.tar
            echo '${Checksum}  files.tar' | sha256sum --check
            tar -xf files.tar
            exec ./front.sh
  FrontGroup:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [ReplicaGroup, FrontPolicy, PeerListener]
    CreationPolicy: {ResourceSignal: {Count: 2, Timeout: PT20M}}
    UpdatePolicy:
      AutoScalingRollingUpdate:
        MaxBatchSize: 1
        MinInstancesInService: 2
        WaitOnResourceSignals: true
        PauseTime: PT20M
        SuspendProcesses: [HealthCheck, ReplaceUnhealthy, AZRebalance, AlarmNotification, ScheduledActions]
    Properties:
      LaunchTemplate: {LaunchTemplateId: !Ref FrontTemplate, Version: !GetAtt FrontTemplate.LatestVersionNumber}
      MinSize: "2"
      MaxSize: !Ref MaxFronts
      HealthCheckType: EC2
      VPCZoneIdentifier: !Ref PrivateSubnets
      TargetGroupARNs: [!Ref PeerTargets]
      Tags: [{Key: Name, Value: !Sub "${AWS::StackName}-front", PropagateAtLaunch: true}]
  FrontScaling:
    Type: AWS::AutoScaling::ScalingPolicy
    Properties:
      AutoScalingGroupName: !Ref FrontGroup
      PolicyType: TargetTrackingScaling
      EstimatedInstanceWarmup: 300
      TargetTrackingConfiguration:
        PredefinedMetricSpecification: {PredefinedMetricType: ASGAverageCPUUtilization}
        TargetValue: 50

Outputs:
  Endpoint:
    Description: Where operators and gateways connect
    Value: !Sub "${ReplicaBalancer.DNSName}:9736"
  PeerAddress:
    Description: Where peers connect
    Value: !Sub "${PeerBalancer.DNSName}:9735"
  SealedSeed:
    Value: !Sub "s3://${SeedBucket}/seed.sealed"
  KeyArn:
    Value: !GetAtt SealingKey.Arn
  Watchtower:
    Description: The signers' own bitcoind
    Value: !If
      - HasWatchtower
      - !Sub "${WatchtowerHost}:${WatchtowerPort}"
      - "NONE, so a loss bound does not hold: set WatchtowerHost"
